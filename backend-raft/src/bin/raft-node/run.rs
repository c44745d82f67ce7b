//! `raft-node run`: runs a member until SIGTERM or SIGINT.

use std::io::{IsTerminal, Write, stderr};
use std::pin::pin;

use election_raft::{Config, Member};

/// Raises the soft limit on open files to the hard limit, because each client connection needs a file
/// descriptor.
#[cfg(unix)]
fn raise_open_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    // On failure the member just accepts fewer connections.
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).ok();
}

pub(crate) async fn member(url: &str, metrics: Option<&str>) -> Result<(), Box<dyn std::error::Error>> {
    let filter = tracing_subscriber::EnvFilter::try_from_default_env();
    // Hide rustls's warnings by default, because they quote the TLS hello of unauthenticated peers.
    let filter = filter.unwrap_or_else(|_| "info,rustls=error".into());
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(stderr)
        .with_ansi(stderr().is_terminal());
    // Silently drop log lines that cannot be written (to a full disk, for example). Otherwise the subscriber
    // would report the failure on stderr, which would panic in the code that logged.
    log.log_internal_errors(false).init();
    // Install the recorder before the member sets any metric.
    if let Some(address) = metrics {
        election_raft::serve_metrics(address)?;
    }
    #[cfg(unix)]
    raise_open_file_limit();
    let config = url.parse::<Config>()?;
    let mut shutdown = pin!(election_core::shutdown_signal());
    let member = tokio::select! {
        // Poll `shutdown` first, so that the signal handlers are installed before the member starts.
        biased;
        () = &mut shutdown => return Ok(()),
        member = Member::start(&config) => member?,
    };
    let node = config.node.map_or(0, |node| node.id);
    let mut announced = false;
    loop {
        tokio::select! {
            () = &mut shutdown => break,
            error = member.failed() => return Err(error.into()),
            leader = member.ready(), if !announced => {
                announced = true;
                // The parent may have closed stdout.
                writeln!(std::io::stdout(), "ready node={node} leader={leader}").ok();
            }
        }
    }
    member.shutdown().await;
    Ok(())
}
