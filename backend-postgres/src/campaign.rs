//! A campaign: join the queue, wait to be first, and remove the row at the end.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use election_core::backend::{Candidacy, CandidateRecord, RequestLimiter, run_on_task};
use election_core::{
    Candidate, ElectionName, Error, FencingToken, Kind, Leadership, Loss, Operation, Result,
};

use crate::database::{Row, bytea};
use crate::session::Session;
use crate::shared::Shared;
use crate::watches::{Status, WatchGuard};

pub(crate) async fn campaign(
    shared: Arc<Shared>,
    election: ElectionName,
    candidate: Candidate,
) -> Result<Leadership> {
    let session = shared.sessions.current(Operation::Campaign).await?;
    let (serial, timeout) = (session.next_serial(), shared.timeout);
    let record = Record {
        watch: session.watches.guard(&election, serial),
        session: session.clone(),
        shared: shared.clone(),
        serial,
        join_pending: true.into(),
        withdrawn: false.into(),
        version: 0.into(),
    };
    let permit = session.state.campaign(shared.limiter.acquire(timeout)).await?;
    // Connect first: a join that cannot be sent needs no withdrawal, whose tombstone would stay as long as the session.
    session.state.campaign(session.database.connect(Operation::Campaign)).await?;
    let candidacy = Candidacy::new(session.state.clone(), timeout, record);
    let token = session.state.campaign(async {
        // A join is never sent twice: a late copy could recreate the row after its removal.
        let (id, value) = (candidate.id(), bytea(candidate.value()));
        let arguments = format!("{serial}, '{election}', '{id}', {value}");
        let joined = Row::only(session.call(Operation::Campaign, "join_queue", &arguments).await?)?;
        candidacy.record().join_pending.store(false, Ordering::SeqCst);
        permit.answered();

        let (token, status) =
            (joined.get(0)?, if joined.flag(1)? { Status::Leading } else { Status::Waiting });
        let mut status = session.watches.add(&election, serial, Some(token), status);
        match status.wait_for(|status| *status != Status::Waiting).await.as_deref() {
            Ok(Status::Leading) => Ok(FencingToken::new(token)),
            _ => Err(Loss::Deposed.during(Operation::Campaign)),
        }
    });
    let token = token.await?;
    let leadership = candidacy.win(election, candidate, token)?;
    session.watches.elected(serial, leadership.handle());
    Ok(leadership)
}

/// A row of `candidates`.
struct Record {
    /// Keeps the coordinator alive as long as the leadership.
    shared: Arc<Shared>,
    session: Arc<Session>,
    serial: u64,
    watch: WatchGuard,
    /// Whether the join has not been answered, so that it may still take effect.
    join_pending: AtomicBool,
    /// Whether an earlier attempt may have removed the row.
    withdrawn: AtomicBool,
    version: AtomicU64,
}

impl CandidateRecord for Record {
    async fn set_value(&self, value: Bytes) -> Result<()> {
        let version = self.version.fetch_add(1, Ordering::SeqCst) + 1;
        let (session, arguments) =
            (self.session.clone(), format!("{}, {version}, {}", self.serial, bytea(&value)));
        let shared = self.shared.clone();
        let set = async move {
            let permit = shared.limiter.acquire(shared.timeout).await?;
            session.call(Operation::SetValue, "set_value", &arguments).await.inspect(|_| permit.answered())
        };
        let exists = Row::only(run_on_task(Operation::SetValue, set).await?)?.flag(0)?;
        if exists { Ok(()) } else { Err(Error::new(Kind::NotLeader, Operation::SetValue)) }
    }

    async fn remove(&self) -> ControlFlow<Result<()>, Error> {
        self.watch.remove();
        let is_retry = self.withdrawn.swap(true, Ordering::SeqCst);
        let arguments = format!("{}, {}", self.serial, self.join_pending.load(Ordering::SeqCst));
        let response = self.session.call(Operation::Resign, "withdraw", &arguments).await;
        let error = |kind, message| Error::new(kind, Operation::Resign).with_message(message);
        let gone = || error(Kind::NotLeader, "the record was already gone");
        match response.and_then(|rows| Row::only(rows)?.get::<String>(0)).as_deref() {
            Ok("fenced") => ControlFlow::Continue(error(
                Kind::Timeout,
                "a fenced transaction is still open: the next leader is elected when it ends",
            )),
            Ok("absent") if !is_retry => ControlFlow::Break(Err(gone())),
            Ok(_) => ControlFlow::Break(Ok(())),
            Err(error) if error.kind() == Kind::SessionLost => ControlFlow::Break(Err(gone())),
            Err(error) => ControlFlow::Continue(error.clone()),
        }
    }

    fn limiter(&self) -> Option<&RequestLimiter> {
        Some(&self.shared.limiter)
    }
}
