//! Sends metrics and traces of a worker to OpenTelemetry.
//!
//!     cargo run -p examples --features opentelemetry --bin opentelemetry -- 'raft://127.0.0.1:7001?node=1&data=/tmp/election'
//!
//! The data goes to a collector at http://localhost:4318. The standard variables apply: `OTEL_EXPORTER_OTLP_ENDPOINT`,
//! `OTEL_SERVICE_NAME`, `OTEL_METRIC_EXPORT_INTERVAL` (in milliseconds).

use std::time::Duration;

use anyhow::Context;
use election::LeadershipHandle;
use metrics_opentelemetry::{OpenTelemetryMetrics, OpenTelemetryRecorder};
use opentelemetry::{metrics::MeterProvider, trace::TracerProvider};
use opentelemetry_otlp::{MetricExporter, SpanExporter};
use opentelemetry_sdk::{metrics::SdkMeterProvider, trace::SdkTracerProvider};
use tracing::Instrument;
use tracing_subscriber::{filter::Targets, layer::SubscriberExt, util::SubscriberInitExt};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // Install the recorder before connecting: metrics registered earlier are lost.
    let meters = SdkMeterProvider::builder()
        .with_periodic_exporter(MetricExporter::builder().with_http().build()?)
        .build();
    let recorder = OpenTelemetryRecorder::new(OpenTelemetryMetrics::new(meters.meter("election")));
    metrics::set_global_recorder(recorder).map_err(|error| anyhow::anyhow!("{error}"))?;
    let tracers = SdkTracerProvider::builder()
        .with_batch_exporter(SpanExporter::builder().with_http().build()?)
        .build();
    tracing_subscriber::registry()
        .with("error,election=info,opentelemetry=info".parse::<Targets>()?)
        .with(tracing_opentelemetry::layer().with_tracer(tracers.tracer("election")))
        .init();

    let url = std::env::args().nth(1).context("usage: opentelemetry URL")?;
    let coordinator = election::connect(&url).await?;
    let worker = coordinator.spawn("telemetry", work)?;
    worker.stopping_on_signal().await;
    worker.shutdown().await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }

    // Flush pending telemetry.
    tracers.shutdown()?;
    meters.shutdown()?;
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
