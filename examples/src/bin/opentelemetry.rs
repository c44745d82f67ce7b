//! Provides the traces and metrics of a worker to an OpenTelemetry collector.
//!
//!     cargo run -p examples --features opentelemetry --bin opentelemetry -- 'raft://127.0.0.1:7001?node=1&data=/tmp/election' 127.0.0.1:9000
//!
//! Traces go to a collector at http://localhost:4318. The standard variables apply, such as `OTEL_EXPORTER_OTLP_ENDPOINT`
//! and `OTEL_SERVICE_NAME`. Metrics are served at the given address, for the collector's `prometheus` receiver.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use election::LeadershipHandle;
use metrics_exporter_prometheus::PrometheusBuilder;
use opentelemetry::trace::TracerProvider;
use opentelemetry_otlp::SpanExporter;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::Instrument;
use tracing_subscriber::{filter::Targets, layer::SubscriberExt, util::SubscriberInitExt};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut args = std::env::args().skip(1);
    let (Some(url), Some(address)) = (args.next(), args.next()) else {
        anyhow::bail!("usage: opentelemetry URL ADDRESS");
    };
    let address: SocketAddr = address.parse().context("ADDRESS must be an IP address and a port")?;

    // Install the recorder before connecting: metrics registered earlier are lost.
    PrometheusBuilder::new().with_http_listener(address).install()?;
    let tracers = SdkTracerProvider::builder()
        .with_batch_exporter(SpanExporter::builder().with_http().build()?)
        .build();
    tracing_subscriber::registry()
        .with("error,election=info,opentelemetry=info".parse::<Targets>()?)
        .with(tracing_opentelemetry::layer().with_tracer(tracers.tracer("election")))
        .init();

    let coordinator = election::connect(&url).await?;
    let worker = coordinator.spawn("telemetry", work)?;
    worker.stopping_on_signal().await;
    worker.shutdown().await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }

    // Flush pending traces.
    tracers.shutdown()?;
    Ok(())
}

/// Traces each unit of work as a child of the leadership's span, which is exported when the leadership ends.
async fn work(leadership: LeadershipHandle) -> anyhow::Result<()> {
    while let Ok(token) = leadership.check() {
        let unit = tokio::time::sleep(Duration::from_millis(200));
        unit.instrument(tracing::info_span!("unit", %token)).await;
    }
    Ok(())
}
