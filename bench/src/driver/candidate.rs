//! The verb `candidate`: one candidate that is controlled by commands. With Raft or Paxos, the process can
//! also be a member of the group.

use std::collections::VecDeque;
use std::sync::Arc;

use anyhow::Result;
use election::{Candidate, Coordinator, Elector, ErrorKind, Leadership, LeadershipHandle, Loss};
use election_core::Backoff;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinHandle;

use super::args::Args;
use super::event::{Event, Output};
use super::input::{Command, Input};
use super::observer::Observers;
use super::sampler::{Sampler, SharedHandle};
use super::{close, connect, cycle, fsync_counter};
use crate::clock;

/// Runs the verb until `quit` or the end of the input.
pub(super) async fn run(args: &Args, mut input: Input, output: &Output) -> Result<()> {
    Candidate::new(&args.id)?;
    fsync_counter::install();
    let (mut controller, mut completions) = Controller::new(args, output);
    let connecting = connect::connect(args);
    tokio::pin!(connecting);
    let done = loop {
        tokio::select! {
            connected = &mut connecting, if controller.connected.is_none() => match connected {
                Ok(coordinator) => controller.connected(coordinator)?,
                Err(error) => break Err(error),
            },
            line = input.line() => match line.as_deref().map(Command::parse) {
                None | Some(Ok(Command::Quit)) => break Ok(()),
                Some(Ok(command)) => controller.execute(command),
                Some(Err(error)) => output.error(format!("{error:#}")),
            },
            Some(done) = completions.recv() => controller.complete(done),
            loss = controller.state.lost() => controller.lost(loss),
            failure = controller.observers.failure() => break Err(failure),
        }
    };
    if let State::Campaigning(campaign) = &controller.state {
        campaign.abort();
    }
    if let Some(connected) = controller.connected.take() {
        close(&connected.coordinator).await;
    }
    done
}

/// What the candidate is doing.
enum State {
    Idle,
    Campaigning(JoinHandle<()>),
    Leading(Leadership),
    Resigning(LeadershipHandle),
}

impl State {
    /// Waits until the leadership is lost. Never returns if the candidate is not leading.
    async fn lost(&self) -> Loss {
        match self {
            Self::Leading(leadership) => leadership.cancelled().await,
            _ => std::future::pending().await,
        }
    }
}

/// The result of a spawned campaign or resignation.
enum Completion {
    Elected { leadership: Leadership, val: String, t: u64 },
    NotElected(election::Error),
    Resigned { outcome: election::Result<()>, t0: u64, t: u64 },
}

struct Connected {
    coordinator: Coordinator,
    elector: Arc<dyn Elector>,
}

struct Controller {
    args: Args,
    output: Output,
    connected: Option<Connected>,
    state: State,
    /// Commands deferred until the connection is up or a resignation has finished.
    backlog: VecDeque<Command>,
    handle: SharedHandle,
    sampler: Sampler,
    observers: Observers,
    completions: UnboundedSender<Completion>,
}

impl Controller {
    fn new(args: &Args, output: &Output) -> (Self, UnboundedReceiver<Completion>) {
        let (completions, receiver) = unbounded_channel();
        let controller = Self {
            args: args.clone(),
            output: output.clone(),
            connected: None,
            state: State::Idle,
            backlog: VecDeque::new(),
            handle: SharedHandle::default(),
            sampler: Sampler::default(),
            observers: Observers::none(),
            completions,
        };
        (controller, receiver)
    }

    fn connected(&mut self, coordinator: Coordinator) -> Result<()> {
        let elector = coordinator.elector(&self.args.election)?;
        self.output.emit(&Event::Ready { id: Some(&self.args.id), t: Some(clock::now_ns()) });
        self.observers = Observers::start(&elector, self.args.observers.unwrap_or(0), false, &self.output);
        self.connected = Some(Connected { coordinator, elector });
        self.catch_up();
        Ok(())
    }

    fn execute(&mut self, command: Command) {
        match (command, &self.connected) {
            (Command::Check, _) => self.handle.check(&self.output),
            (Command::Flushes, _) => self.output.emit(&Event::Flushes { count: fsync_counter::total() }),
            (Command::Sample(pace), _) => self.sampler.every(pace, &self.handle, &self.output),
            (command, None) => self.backlog.push_back(command),
            (Command::Campaign(val), Some(connected)) => match self.state {
                State::Idle => {
                    let campaign = campaign(
                        connected.elector.clone(),
                        self.args.id.clone(),
                        val,
                        self.completions.clone(),
                    );
                    self.state = State::Campaigning(tokio::spawn(campaign));
                }
                State::Resigning(_) => self.backlog.push_back(Command::Campaign(val)),
                State::Campaigning(_) => self.output.error("cannot campaign: already campaigning"),
                State::Leading(_) => self.output.error("cannot campaign: already the leader"),
            },
            (Command::Resign, _) => self.resign(),
            (Command::Cycle { candidates, measure, warmup }, Some(connected)) => {
                let (coordinator, election) = (connected.coordinator.clone(), self.args.election.clone());
                let output = self.output.clone();
                tokio::spawn(async move {
                    let done =
                        cycle::cycle(&coordinator, &election, candidates, measure, warmup, &output).await;
                    done.unwrap_or_else(|error| output.error(format!("{error:#}")));
                });
            }
            (Command::Quit, _) => unreachable!("the caller ends the loop"),
        }
    }

    fn resign(&mut self) {
        match std::mem::replace(&mut self.state, State::Idle) {
            State::Leading(leadership) => {
                self.state = State::Resigning(leadership.handle());
                let completions = self.completions.clone();
                let t0 = clock::now_ns();
                tokio::spawn(async move {
                    let outcome = leadership.resign().await;
                    let _ = completions.send(Completion::Resigned { outcome, t0, t: clock::now_ns() });
                });
            }
            other => {
                self.state = other;
                self.output.error("cannot resign: the candidate is not the leader");
            }
        }
    }

    fn complete(&mut self, done: Completion) {
        match done {
            Completion::Elected { leadership, val, t } => {
                let token = leadership.token().get();
                self.handle.set(leadership.handle());
                self.state = State::Leading(leadership);
                self.output.emit(&Event::Leader { id: &self.args.id, val: &val, t, token, shard: None });
            }
            Completion::NotElected(error) => {
                self.state = State::Idle;
                self.output.error(error.to_string());
            }
            Completion::Resigned { outcome, t0, t } => {
                let (id, state) = (&self.args.id, std::mem::replace(&mut self.state, State::Idle));
                match (outcome, state) {
                    (Err(error), State::Resigning(ended)) if error.kind() == ErrorKind::NotLeader => {
                        let loss = match ended.check() {
                            // The leadership was still valid locally when `resign` was called, but its record
                            // was gone. Another client had deleted the record, and this process had not yet
                            // noticed.
                            Ok(_) | Err(Loss::Resigned | Loss::Closed) => Loss::Deposed,
                            Err(loss) => loss,
                        };
                        let (reason, token) = (format!("{loss:?}"), ended.token().get());
                        self.output.emit(&Event::Lost { id, reason, token, t, shard: None });
                    }
                    (outcome, _) => {
                        let err = outcome.err().map(|error| error.to_string());
                        self.output.emit(&Event::Resigned { id, t0, t, err });
                    }
                }
            }
        }
        self.catch_up();
    }

    fn lost(&mut self, loss: Loss) {
        let t = clock::now_ns();
        if let State::Leading(leadership) = std::mem::replace(&mut self.state, State::Idle) {
            let (reason, token) = (format!("{loss:?}"), leadership.token().get());
            self.output.emit(&Event::Lost { id: &self.args.id, reason, token, t, shard: None });
        }
    }

    /// Runs the deferred commands. A command that still cannot run goes back into the backlog.
    fn catch_up(&mut self) {
        for _ in 0..self.backlog.len() {
            if let Some(command) = self.backlog.pop_front() {
                self.execute(command);
            }
        }
    }
}

/// Campaigns until elected. Retries after a transient error, such as a server restart or an expired session.
async fn campaign(
    elector: Arc<dyn Elector>,
    id: String,
    val: String,
    completions: UnboundedSender<Completion>,
) {
    let mut backoff = Backoff::default();
    loop {
        let candidate = Candidate::new(&id).and_then(|candidate| candidate.with_value(val.clone()));
        let elected = match candidate {
            Ok(candidate) => elector.campaign(candidate).await,
            Err(error) => Err(error),
        };
        let t = clock::now_ns();
        let outcome = match elected {
            Ok(leadership) => Completion::Elected { leadership, val, t },
            Err(error) if error.is_retryable() => {
                eprintln!("driver: {error}; campaigning again");
                tokio::time::sleep(backoff.next_delay()).await;
                continue;
            }
            Err(error) => Completion::NotElected(error),
        };
        let _ = completions.send(outcome);
        return;
    }
}
