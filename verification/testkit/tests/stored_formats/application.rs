//! The application whose data the fixtures hold: a leader with a checkpoint, a scheduled job and a shard group.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result, bail};
use election::{
    Candidate, Coordinator, FencingToken, Leadership, LeadershipHandle, Worker,
    schedule::{Job, Outcome, Run, Schedule, State, Tick, WallClock},
    shards::{MemberState, ShardGroup},
};
use serde::{Deserialize, Serialize};
use testkit::{READY_WITHIN, until, within};
use tokio::sync::mpsc;

const CHECKPOINT: &str = "invoice 17\nGrüße";
const ADDRESS: &str = "10.0.0.7:8080";
const SHARDS: u32 = 3;

/// The job's ticks. The first has finished, the second has failed, and the third was running.
const TICKS: [&str; 3] = ["2027-01-01T00:00:00Z", "2027-01-02T00:00:00Z", "2027-01-03T00:00:00Z"];
const CURSOR: &str = "customer 42";

/// The values that depend on the backend or on the release.
#[derive(Serialize, Deserialize)]
pub(crate) struct Expected {
    token: FencingToken,
    shard_tokens: BTreeMap<u32, FencingToken>,
    /// The idempotency key of the tick that was running.
    key: String,
}

fn job(coordinator: &Coordinator, now: &str) -> Result<Job> {
    let clock = WallClock::starting_at(now.parse::<Tick>()?.time());
    let job = Job::new(coordinator, "report", "@daily".parse::<Schedule>()?)?;
    Ok(job.candidate(Candidate::new("scheduler")?).clock(clock))
}

/// A shard's number, token and checkpoint.
type Report = (u32, FencingToken, String);

/// Starts the group's work, which reports each shard's token and checkpoint, and then saves its own checkpoint.
fn spawn_shards(coordinator: &Coordinator) -> Result<(Worker, mpsc::Receiver<Report>)> {
    let (report, reports) = mpsc::channel(SHARDS as usize);
    let group = ShardGroup::new(coordinator, "users", SHARDS)?.settling_time(Duration::from_millis(100));
    let worker =
        group.candidate(Candidate::new("member")?).spawn(move |shard, leadership: LeadershipHandle| {
            let report = report.clone();
            async move {
                let loaded = String::from_utf8(leadership.load_checkpoint().await?.value.into())?;
                leadership.save_checkpoint(format!("user {shard}")).await?;
                report.send((shard, leadership.token(), loaded)).await?;
                leadership.cancelled().await;
                anyhow::Ok(())
            }
        })?;
    Ok((worker, reports))
}

/// Stores the application's data, and returns while it still leads all its elections.
pub(crate) async fn start(coordinator: &Coordinator) -> Result<(Expected, (Leadership, [Worker; 2]))> {
    let candidate = Candidate::new("released")?.with_value(ADDRESS)?;
    let leadership = coordinator.elector("billing")?.campaign(candidate).await?;
    leadership.save_checkpoint(CHECKPOINT).await?;

    job(coordinator, TICKS[0])?.run_once(async |_: Run| anyhow::Ok(())).await?;
    let fail = async |_: Run| -> Result<()> { bail!("the tick fails") };
    job(coordinator, TICKS[1])?.attempts(1).run_once(fail).await.err().context("the tick has finished")?;
    let (report, mut keys) = mpsc::channel(1);
    let running = job(coordinator, TICKS[2])?.spawn(move |run: Run| {
        let report = report.clone();
        async move {
            run.save_cursor(CURSOR).await?;
            report.send(run.key().to_owned()).await?;
            run.cancelled().await;
            anyhow::Ok(())
        }
    })?;
    let key = within("the third tick", READY_WITHIN, keys.recv()).await?.context("the job has ended")?;

    let (member, mut reports) = spawn_shards(coordinator)?;
    let mut shard_tokens = BTreeMap::new();
    for _ in 0..SHARDS {
        let report = within("a shard", READY_WITHIN, reports.recv()).await?;
        shard_tokens.extend(report.map(|(shard, token, _)| (shard, token)));
    }
    let group = ShardGroup::new(coordinator, "users", SHARDS)?;
    until("the member's announcement", READY_WITHIN, || async {
        Ok((group.summary().await?.members[0].state == MemberState::Settled).then_some(()))
    })
    .await?;
    Ok((Expected { token: leadership.token(), shard_tokens, key }, (leadership, [running, member])))
}

/// Checks what a reader finds before the crashed process's session has ended.
pub(crate) async fn check_records(coordinator: &Coordinator, expected: &Expected) -> Result<()> {
    // A restored PostgreSQL or Redis server has ended all sessions.
    if !matches!(coordinator.backend_name(), "postgres" | "redis") {
        let queue = coordinator.candidates("billing").await?;
        let found: Vec<_> = queue.iter().map(|leader| (&*leader.id, &*leader.value)).collect();
        assert_eq!(found, [("released", ADDRESS.as_bytes())]);
    }
    // On the other backends, a summary leaves out a member that it has not seen renew its session.
    if matches!(coordinator.backend_name(), "etcd" | "raft" | "zk") {
        let members = ShardGroup::new(coordinator, "users", SHARDS)?.summary().await?.members;
        let found: Vec<_> =
            members.iter().map(|member| (member.state, member.quota, &*member.shards)).collect();
        assert_eq!(found, [(MemberState::Settled, SHARDS, &[0, 1, 2][..])]);
    }
    let checkpoint = coordinator.checkpoint("billing").await?;
    assert_eq!((&*checkpoint.value, checkpoint.token), (CHECKPOINT.as_bytes(), Some(expected.token)));
    let history = State::read(&coordinator.checkpoint("report").await?)?.context("the job has no history")?;
    let outcomes = TICKS.map(|tick| history.outcome(tick.parse().unwrap()));
    assert_eq!(outcomes, [Outcome::Finished, Outcome::Failed, Outcome::Started].map(Some));
    let group = ShardGroup::find(coordinator, "users").await?.context("the shard group is gone")?;
    assert_eq!(group.shards(), SHARDS);
    Ok(())
}

/// Takes over from the crashed process, and checks that all its work continues with higher tokens.
pub(crate) async fn resume(coordinator: &Coordinator, expected: &Expected) -> Result<()> {
    let billing = async {
        let leadership = coordinator.elector("billing")?.campaign(Candidate::default()).await?;
        assert!(leadership.token() > expected.token, "{leadership:?} follows {}", expected.token);
        assert_eq!(leadership.load_checkpoint().await?.value, CHECKPOINT);
        anyhow::Ok(leadership.resign().await?)
    };
    let report = async {
        let mut runs = Vec::new();
        let work = |run: Run| {
            runs.push((run.key().to_owned(), run.attempt(), run.cursor()));
            async { anyhow::Ok(()) }
        };
        job(coordinator, TICKS[2])?.run_once(work).await?;
        assert_eq!(runs, [(expected.key.clone(), 2, CURSOR.into())]);
        anyhow::Ok(())
    };
    let users = async {
        let (member, mut reports) = spawn_shards(coordinator)?;
        for _ in 0..SHARDS {
            let (shard, token, loaded) = reports.recv().await.context("the member has ended")?;
            assert_eq!(loaded, format!("user {shard}"));
            assert!(token > expected.shard_tokens[&shard], "shard {shard} has the token {token}");
        }
        anyhow::Ok(member.shutdown().await?)
    };
    within("the work to resume", READY_WITHIN, async { tokio::try_join!(billing, report, users) }).await??;
    Ok(())
}
