//! Tests of the idle cost of `elect run`.

use std::time::Duration;

use anyhow::Result;
use testkit::{process::Usage, until};
use tokio::time::sleep;

use crate::{
    run::shell,
    support::{PATIENCE, Running, Site, on_backends},
};

/// How long a process must go without a wake-up. This is longer than any polling interval that the test
/// should detect, and well below the 2 s between the heartbeats of etcd's watch.
const QUIET: Duration = Duration::from_millis(1100);

/// A busy machine delays wake-ups but does not add any. Load therefore cannot prevent a quiet period, whereas
/// polling does.
async fn between_renewals_no_thread_of_a_leader_or_a_standby_wakes(site: Site) -> Result<()> {
    let url = format!("{}&ttl=5m", site.url());
    let start = || Running::start(&shell(&site, &["--url", &url], "echo started; exec sleep 600"));
    let leader = start()?;
    leader.prints("started").await?;
    let standby = start()?;
    site.candidates(&site.election("e"), 2).await?;
    let is_quiet = async |process: &Running| {
        let before = Usage::of(process.id())?;
        sleep(QUIET).await;
        Ok((Usage::of(process.id())?.since(&before).wakeups == 0).then_some(()))
    };
    tokio::try_join!(
        until("the leader to have no wake-up for a while", PATIENCE, || is_quiet(&leader)),
        until("the standby to have no wake-up for a while", PATIENCE, || is_quiet(&standby)),
    )?;
    Ok(())
}
on_backends!(between_renewals_no_thread_of_a_leader_or_a_standby_wakes: etcd = Etcd, kubernetes = Kubernetes);
