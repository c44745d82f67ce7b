//! The worker's `lead` mode: campaigns, checks and writes fenced work.

use std::{
    path::PathBuf,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::Result;
use election_core::{Backoff, Candidate, Elector, ElectorExt, ErrorKind, LeadershipHandle};
use futures::FutureExt;
use history::{Event, Leave, Op, Phase, RecordedHandle, Recorder, RecordingElector};
use rand::{RngExt, rngs::StdRng};
use tokio::{
    sync::oneshot,
    task::{JoinHandle, spawn_blocking},
    time::sleep,
};

use super::{Args, Order, Session, Sink, Stop, backoff, jobs::Jobs, shards};

/// How long a resignation may take. Longer than any TTL of a run.
const RESIGN_WITHIN: Duration = Duration::from_secs(60);

pub(super) async fn run(args: &Args, recorder: &Arc<Recorder>, mut stop: Stop, rng: StdRng) -> Result<()> {
    let id = format!("{}/{}", args.id, recorder.incarnation());
    let sink = args.sink.as_deref().map(Sink::open).transpose()?;
    let writer =
        Writer { path: args.sink.clone(), every: args.work_every, id: &id, sink: Arc::new(Mutex::new(sink)) };
    let session = Session::open(args, recorder, &mut stop).await?;
    if let Some(session) = &session {
        let elector =
            Arc::new(RecordingElector::new(session.elector.as_ref(), recorder.clone(), &id, RESIGN_WITHIN));
        let jobs = Jobs { args, coordinator: &session.coordinator, recorder };
        let mut worker = Worker { args, stop: stop.clone(), rng, writer, jobs, backoff: backoff() };
        let member = shards::run(args, session.coordinator.clone(), recorder, stop.clone());
        tokio::try_join!(worker.campaign(&elector), member)?;
    }
    recorder.record(Event { note: Some("rests".into()), ..Event::new(Op::Run, Phase::Info) })?;
    stop.at_least(Order::End).await;
    match session {
        Some(session) => session.close(recorder).await,
        None => Ok(()),
    }
}

struct Worker<'a> {
    args: &'a Args,
    stop: Stop,
    rng: StdRng,
    writer: Writer<'a>,
    jobs: Jobs<'a>,
    backoff: Backoff,
}

/// The result of a campaign or of `lead`, containing the result of the work.
type Ended = election_core::Result<Result<()>>;

impl Worker<'_> {
    /// Campaign after campaign on one coordinator, until the process is to stop.
    async fn campaign(&mut self, elector: &Arc<RecordingElector<'_>>) -> Result<()> {
        while !self.stop.is_asked() {
            let ended = match self.rng.random_bool(self.args.by_lead) {
                true => self.by_lead(elector).await?,
                false => self.by_campaign(elector).await?,
            };
            match ended {
                None => {}
                Some(Ok(done)) => {
                    self.backoff.reset();
                    done?;
                }
                Some(Err(error)) if error.is_retryable() => self.stop.pause(&mut self.backoff).await,
                Some(Err(error)) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// One leadership through `campaign`, then `resign` or a drop. `None` if the campaign was dropped.
    async fn by_campaign(&mut self, elector: &RecordingElector<'_>) -> Result<Option<Ended>> {
        let cancel = self.rng.random_bool(self.args.cancel);
        let patience = self.args.cancel_after.draw(&mut self.rng);
        let mut campaign = elector.campaign(Candidate::new(&self.args.id)?);
        let ended = tokio::select! {
            ended = &mut campaign => Some(ended),
            () = sleep(patience), if cancel => None,
            () = self.stop.asked() => None,
        };
        let leadership = match ended {
            Some(Ok(leadership)) => leadership,
            Some(Err(error)) => return Ok(Some(Err(error))),
            None => {
                let why = if self.stop.is_asked() { "stopped" } else { "cancelled" };
                return elector.abandon(campaign, why).map(|()| None);
            }
        };
        let handle = elector.recorded(leadership.handle());
        let work = self.writer.start(handle.clone());
        if hold(&self.jobs, &mut self.rng, self.stop.clone(), &handle).await? == Leave::Drop {
            // Drop the leadership before stopping the work, as a careless caller would.
            elector.abandon(leadership, "dropped")?;
            work.stop().await?;
        } else {
            work.stop().await?;
            // The answer is recorded; the leadership is over either way.
            let _ = elector.resign(leadership).await;
        }
        Ok(Some(Ok(Ok(()))))
    }

    /// One leadership through [`ElectorExt::lead`]. `None` if the future was dropped.
    async fn by_lead(&mut self, elector: &Arc<RecordingElector<'_>>) -> Result<Option<Ended>> {
        let drop_after = self.rng.random_bool(self.args.cancel + self.args.drop).then(|| {
            // The drop can fall in the campaign or in the leadership.
            self.args.cancel_after.draw(&mut self.rng) + self.args.hold.draw(&mut self.rng)
        });
        let (args, writer, stop, rng) = (self.args, &self.writer, self.stop.clone(), &mut self.rng);
        let jobs = &self.jobs;
        let work = |leadership: LeadershipHandle| async move {
            let handle = elector.recorded(leadership);
            let work = writer.start(handle.clone());
            hold(jobs, rng, stop, &handle).await?;
            work.stop().await
        };
        let mut leading = Box::pin(elector.lead(Candidate::new(&args.id)?, work));
        let ended = tokio::select! {
            ended = &mut leading => Some(ended),
            () = sleep(drop_after.unwrap_or_default()), if drop_after.is_some() => None,
            // Asked to stop. If we lead, the work ends by itself, so let `lead` resign. If not, drop the campaign.
            () = self.stop.asked() => if elector.leads() { Some(leading.as_mut().await) } else { None },
        };
        match ended {
            // `lead` retries failed campaigns itself, so this error means that the leadership was lost and `lead`
            // dropped the work. That is a normal end here.
            Some(Err(error)) if error.kind() == ErrorKind::SessionLost => Ok(Some(Ok(Ok(())))),
            Some(ended) => Ok(Some(ended)),
            None => elector.abandon(leading, "lead was dropped").map(|()| None),
        }
    }
}

/// Checks until the leadership is lost, or is to be given up.
async fn hold(jobs: &Jobs<'_>, rng: &mut StdRng, stop: Stop, handle: &RecordedHandle) -> Result<Leave> {
    let args = jobs.args;
    let (shut_down, shutdown) = oneshot::channel::<()>();
    let leave = async {
        let _shuts_down_when_dropped = shut_down;
        loop {
            tokio::select! {
                () = sleep(args.hold.draw(rng)) => {}
                () = stop.asked() => return Leave::Resign,
                _ = handle.leadership.step_down_requested() => return Leave::Resign,
            }
            match Leave::draw(rng, args.resign, args.drop) {
                Leave::Stay => {}
                leave => return leave,
            }
        }
    };
    let end = async { tokio::try_join!(leave.map(Ok), jobs.run_until(shutdown.map(drop))) };
    let ended = tokio::select! {
        ended = handle.hold(args.check_every, end) => ended?.transpose()?.map(|(leave, ())| leave),
        Err(error) = handle.keep_checkpoint(args.save_every) => return Err(error),
    };
    // Resign or drop a lost leadership too: that must not harm the successor.
    Ok(ended.unwrap_or_else(|| Leave::draw(rng, 0.5, 0.5)))
}

/// Writes units of work on a thread beside the checks.
struct Writer<'a> {
    /// The sink's path. Without it, no work is written.
    path: Option<PathBuf>,
    every: Duration,
    id: &'a str,
    /// The open sink, reused across leaderships unless the previous one's work still holds it.
    sink: Arc<Mutex<Option<Sink>>>,
}

/// The work of one leadership. Dropping it stops the work without waiting; the fence must catch any late write.
struct Work {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl Writer<'_> {
    fn start(&self, handle: RecordedHandle) -> Work {
        let stop = Arc::new(AtomicBool::new(false));
        let thread = self.path.clone().map(|path| {
            let (stop, kept, every, id) =
                (Arc::clone(&stop), Arc::clone(&self.sink), self.every, self.id.to_owned());
            spawn_blocking(move || {
                let sink = kept.lock().unwrap_or_else(PoisonError::into_inner).take();
                let mut sink = sink.map_or_else(|| Sink::open(&path), Ok)?;
                while !stop.load(Ordering::SeqCst) && handle.check()?.is_ok() {
                    unit(&handle, &mut sink, &id)?;
                    std::thread::sleep(every);
                }
                *kept.lock().unwrap_or_else(PoisonError::into_inner) = Some(sink);
                Ok(())
            })
        });
        Work { stop, thread }
    }
}

/// Reads which unit is next, and writes it: two transactions, so that only the fence catches a pause in between.
fn unit(handle: &RecordedHandle, sink: &mut Sink, writer: &str) -> Result<()> {
    let (election, token) = (handle.leadership.election(), handle.leadership.token());
    let Ok(unit) = sink.next(election, token) else { return Ok(()) };
    handle.record_unit(unit, Phase::Invoke, None)?;
    match sink.write(election, token, unit, writer) {
        Ok(()) => handle.record_unit(unit, Phase::Ok, None),
        Err(error) => {
            let phase = if error.kind() == ErrorKind::Unexpected { Phase::Info } else { Phase::Fail };
            handle.record_unit(unit, phase, Some(&error))
        }
    }
}

impl Work {
    async fn stop(mut self) -> Result<()> {
        self.stop.store(true, Ordering::SeqCst);
        match self.thread.take() {
            Some(thread) => thread.await?,
            None => Ok(()),
        }
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
    }
}
