//! client-go's `leaderelection`, on the API server that this library is measured on.

use std::{rc::Rc, time::Duration};

use anyhow::{Context, Result};
use testkit::{
    Backend,
    kubernetes::{Access, ClientGo},
    need::{self, Tool},
};

use crate::{
    clock,
    suite::{LazyEnvironment, Suite},
    takeover::{Fault, GOLDEN},
};

/// Compares the next figure with the time from `fault` until client-go has another leader, if the figure is on Kubernetes
/// and the fault is a crash, a pause or an exit. `lease` is client-go's lease duration; `None` for its default.
pub fn compare(suite: &mut Suite, environment: &Rc<LazyEnvironment>, fault: Fault, lease: Option<Duration>) {
    let (setting, lease) = (environment.setting(), lease.unwrap_or(ClientGo::DEFAULT_LEASE));
    // A Lease has whole seconds.
    let applies = matches!(fault, Fault::Crash | Fault::Pause | Fault::Exit) && lease.subsec_nanos() == 0;
    if setting.backend != Backend::Kubernetes || !applies || !need::has(Tool::ClientGo) {
        return;
    }
    let environment = environment.clone();
    let start = async move || Rivals::start(environment.get().await?.kubernetes()?, lease).await;
    let name = setting.to_string().replace(setting.backend.name(), "client-go");
    suite.compare_with(Some(name), start, async move |rivals, iters| {
        // One takeover lasts seconds, so it stands for all iterations of a sample.
        Ok(rivals.takeover(fault).await? * u32::try_from(iters)?)
    });
}

/// A leader, which a new candidate takes over from each time.
struct Rivals {
    access: Access,
    name: String,
    lease: Duration,
    leader: Option<ClientGo>,
    takeovers: u32,
}

impl Rivals {
    async fn start(access: &Access, lease: Duration) -> Result<Self> {
        let name = format!("client-go-{}", clock::now_ns());
        let mut leader = ClientGo::join(access, &name, "bench", lease).await?;
        leader.leads().await?;
        Ok(Self { access: access.clone(), name, lease, leader: Some(leader), takeovers: 0 })
    }

    async fn takeover(&mut self, fault: Fault) -> Result<Duration> {
        let leader = self.leader.take().context("an earlier takeover failed")?;
        let mut next = ClientGo::join(&self.access, &self.name, "bench", self.lease).await?;
        next.sees(leader.identity()).await?;
        // It has just polled. Spread the faults over the mean time to its next poll: 1.6 retry periods, with the jitter.
        self.takeovers += 1;
        let phase = (f64::from(self.takeovers) * GOLDEN).fract();
        tokio::time::sleep(ClientGo::retry_period(self.lease).mul_f64(1.6 * phase)).await;
        let failed = clock::now_ns();
        match fault {
            Fault::Exit => leader.resign().await?,
            // The next candidate sees only the Lease, so a crash stands for a pause too.
            _ => drop(leader),
        }
        let led = next.leads().await?;
        self.leader = Some(next);
        Ok(Duration::from_nanos(led.saturating_sub(failed)))
    }
}
