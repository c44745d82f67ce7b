//! [`AdaptedConnection`]: one connection of an [`Adapter`], replaced when it fails.
//!
//! A task owns the connection and runs one request at a time, so a cancelled caller never leaves the connection
//! in the middle of a response.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use election_core::backend::ErrorExt;
use election_core::clock::rounded;
use election_core::{BoxError, Error, ErrorKind, Operation, Result};
use futures::FutureExt;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout, timeout_at};

use super::{Adapter, Notifications};
use crate::error::{BACKEND, from_client, has_sqlstate, is_connection_useless, log_pooler, with_sqlstate};
use crate::time_limit::TimeLimit;

/// The timeout of one attempt to open a connection.
const LONGEST_OPEN: Duration = Duration::from_secs(30);

const NO_CONNECTION: &str = "check that the primary is reachable and below its connection limit, and that the adapter \
                             does not wait for a busy pool";

#[derive(Clone)]
pub(crate) struct Settings {
    /// The schema name, quoted as an SQL identifier.
    pub(crate) schema: String,
    pub(crate) notifications: Notifications,
    pub(crate) listens_through_pooler: bool,
}

pub(crate) struct AdaptedConnection {
    requests: mpsc::UnboundedSender<Request>,
    status: Arc<Status>,
    task: AbortHandle,
}

struct Status {
    is_opening: AtomicBool,
    is_discarded: AtomicBool,
    is_pool_closed: AtomicBool,
    /// Whether notifications may arrive. If they are enabled, this is `true` until a connection fails to listen.
    listens: AtomicBool,
}

struct Request {
    /// The statement to run. With `None`, the request only opens the connection.
    sql: Option<String>,
    limit: TimeLimit,
    response: oneshot::Sender<Result<Vec<String>>>,
}

impl AdaptedConnection {
    pub(super) fn spawn<A: Adapter>(adapter: Arc<A>, settings: Settings) -> Self {
        let (requests, queue) = mpsc::unbounded_channel();
        let status = Arc::new(Status {
            is_opening: false.into(),
            is_discarded: false.into(),
            is_pool_closed: false.into(),
            listens: settings.notifications.is_some().into(),
        });
        let task = Task { adapter, settings, status: status.clone(), open: None, attempts: JoinSet::new() };
        Self { requests, status, task: tokio::spawn(task.run_until_pool_closes(queue)).abort_handle() }
    }

    pub(crate) fn listens(&self) -> bool {
        self.status.listens.load(Ordering::Relaxed)
    }

    pub(crate) async fn run(&self, sql: &str, limit: TimeLimit) -> Result<Vec<String>> {
        self.send(Some(sql.into()), limit).await
    }

    pub(crate) async fn connect(&self, limit: TimeLimit) -> Result<()> {
        self.send(None, limit).await.map(drop)
    }

    /// Makes the next request open a new connection.
    pub(crate) fn discard(&self) {
        self.status.is_discarded.store(true, Ordering::Relaxed);
    }

    async fn send(&self, sql: Option<String>, limit: TimeLimit) -> Result<Vec<String>> {
        let (response, answered) = oneshot::channel();
        // If the task has ended, this drops the response's sender.
        let _ = self.requests.send(Request { sql, limit, response });
        match timeout_at(limit.deadline, answered).await {
            Ok(Ok(response)) => response,
            Ok(Err(_)) if self.status.is_pool_closed.load(Ordering::SeqCst) => {
                Err(closed_pool(limit.operation))
            }
            Ok(Err(_)) => Err(panicked(limit)),
            Err(_) if self.status.is_opening.load(Ordering::Relaxed) => Err(not_opened(limit)),
            Err(_) => Err(limit.exceeded()),
        }
    }
}

impl Drop for AdaptedConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Task<A: Adapter> {
    adapter: Arc<A>,
    settings: Settings,
    status: Arc<Status>,
    open: Option<Open<A>>,
    /// The running connection attempts. The oldest attempt outlives the request that started it, because on a
    /// slow link connecting can take longer than the timeout of a renewal.
    attempts: JoinSet<Result<(Open<A>, bool)>>,
}

impl<A: Adapter> Task<A> {
    /// Serves requests until the application closes its pool. Dropping the task then closes the connection
    /// and cancels the connection attempts. Closing the connection does not end the session: the session
    /// lasts until its deadline, and other processes wait for its TTL before they take over.
    async fn run_until_pool_closes(self, queue: mpsc::UnboundedReceiver<Request>) {
        let (adapter, status) = (self.adapter.clone(), self.status.clone());
        let closed = async {
            adapter.closed().await;
            // Set before the requests are dropped, so that their callers see the cause.
            status.is_pool_closed.store(true, Ordering::SeqCst);
        };
        tokio::select! {
            biased;
            () = closed => {}
            () = self.run(queue) => {}
        }
    }

    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<Request>) {
        loop {
            let request = tokio::select! {
                biased;
                () = self.pass_on_notifications() => continue,
                request = queue.recv() => request,
            };
            let Some(request) = request else { return };
            if !request.response.is_closed() {
                let response = self.serve(&request).await;
                let _ = request.response.send(response);
            }
        }
    }

    /// Forwards notifications to the poller. Returns when the connection has ended.
    async fn pass_on_notifications(&mut self) {
        let listens = self.status.listens.load(Ordering::Relaxed);
        let (true, Some(open), Some(notifications)) = (listens, &mut self.open, &self.settings.notifications)
        else {
            return std::future::pending().await;
        };
        while let Some(payload) = A::notification(open.get()).await {
            // Sending fails only while there is no session. The next session begins with a poll, so it misses nothing.
            let _ = notifications.send(payload);
        }
        self.open = None;
    }

    async fn serve(&mut self, request: &Request) -> Result<Vec<String>> {
        let limit = request.limit;
        if self.status.is_discarded.swap(false, Ordering::Relaxed) {
            self.open = None;
        }
        let open = match &mut self.open {
            Some(open) => open,
            None => {
                let open = self.open(limit).await?;
                self.open.insert(open)
            }
        };
        // If the caller has given up while the connection was opened, keep the connection for the next request.
        let Some(sql) = request.sql.as_deref().filter(|_| !request.response.is_closed()) else {
            return Ok(Vec::new());
        };
        // Give the statement a full timeout. Little of the caller's time may be left, and a timeout would
        // make us discard a healthy connection.
        let limit = TimeLimit::start(limit.operation, limit.timeout);
        let response = limit.wait(query::<A>(open.get(), sql, &self.settings.schema)).await;
        if response.as_ref().is_err_and(is_connection_useless) {
            self.open = None;
        }
        response
    }

    /// Opens a connection. Starts a new attempt even if an older one is still running, because the older attempt
    /// may be waiting for a server that will never answer.
    async fn open(&mut self, limit: TimeLimit) -> Result<Open<A>> {
        let (adapter, settings) = (self.adapter.clone(), self.settings.clone());
        let newest = self.attempts.spawn(async move {
            let opened =
                timeout(LONGEST_OPEN, open(&*adapter, &settings)).await.map_err(|_| not_opened(limit))?;
            opened.map_err(|error| refused(error, limit))
        });
        self.status.is_opening.store(true, Ordering::Relaxed);
        let first = timeout_at(limit.deadline, async {
            loop {
                match self.attempts.join_next_with_id().await.expect("the newest attempt is in the set") {
                    Ok((id, opened)) if opened.is_ok() || id == newest.id() => return opened,
                    Err(error) if error.is_panic() => return Err(panicked(limit)),
                    _ => {}
                }
            }
        });
        let opened = first.await.unwrap_or_else(|_| Err(not_opened(limit)));
        self.status.is_opening.store(false, Ordering::Relaxed);
        if self.attempts.len() > 1 {
            newest.abort();
        }
        let (open, listens) = opened?;
        self.attempts = JoinSet::new();
        self.status.listens.store(listens, Ordering::Relaxed);
        Ok(open)
    }
}

/// A connection that is closed at once when it is dropped.
///
/// Dropping sqlx's listener spawns a task that keeps the socket open until the server answers. Behind a busy
/// pooler, these sockets would pile up. So the connection is dropped in the context of a runtime that has already
/// shut down, which discards the spawned task.
struct Open<A: Adapter>(Option<A::Connection>);

impl<A: Adapter> Open<A> {
    fn get(&mut self) -> &mut A::Connection {
        self.0.as_mut().expect("the connection is removed only when it is dropped")
    }
}

impl<A: Adapter> Drop for Open<A> {
    fn drop(&mut self) {
        let ended = Builder::new_current_thread().build().map(|runtime| {
            let handle = runtime.handle().clone();
            runtime.shutdown_background();
            handle
        });
        let _entered = ended.as_ref().map(Handle::enter);
        self.0 = None;
    }
}

/// Runs a statement on a new connection.
pub(super) async fn query_once<A: Adapter>(
    adapter: &A,
    sql: &str,
    schema: &str,
) -> Result<Vec<String>, BoxError> {
    let run = async {
        let mut open = Open::<A>(Some(adapter.connect().await?));
        // The server has answered, so let the client close the connection gracefully. Otherwise the server may
        // log an unexpected disconnect.
        query::<A>(open.get(), sql, schema).await.inspect(|_| open.0 = None)
    };
    tokio::select! {
        biased;
        () = adapter.closed() => Err(closed_pool(Operation::Connect).into()),
        rows = run => rows,
    }
}

/// Returns a new connection, and whether it listens.
async fn open<A: Adapter>(adapter: &A, settings: &Settings) -> Result<(Open<A>, bool), BoxError> {
    let began = Instant::now();
    let mut open = Open::<A>(Some(adapter.connect().await?));
    // If the client does not support notifications, `notification` returns `None` immediately.
    if settings.notifications.is_none() || A::notification(open.get()).now_or_never() == Some(None) {
        return Ok((open, false));
    }
    if !settings.listens_through_pooler && !is_direct::<A>(open.get(), began).await {
        log_pooler();
        return Ok((open, false));
    }
    A::query(open.get(), &format!("LISTEN {}", settings.schema)).await?;
    Ok((open, true))
}

/// Returns whether the connection goes directly to the server. A pooler would leave our `LISTEN` on a server
/// connection that it lends to other clients.
///
/// A client sends its encoding in the startup message, whereas a pooler forwards the encoding with `SET`,
/// which changes the setting's `source`. A pooler can also be configured to send the encoding at startup, so
/// check the age too: if the server's side of the connection existed before we connected, a pooler opened it.
/// After `SET ROLE`, the server hides the age, and the connection counts as direct.
async fn is_direct<A: Adapter>(open: &mut A::Connection, began: Instant) -> bool {
    let sql = "SELECT coalesce(ceil(extract(epoch FROM now() - backend_start) * 1000), 0)::text \
               FROM pg_catalog.pg_stat_activity, pg_catalog.pg_settings \
               WHERE pid = pg_backend_pid() AND name = 'client_encoding' AND source = 'client'";
    // The role may lack access to these views. Then assume a pooler, because polling always works.
    let age = A::query(open, sql).await.ok().and_then(|rows| rows.first()?.parse::<u128>().ok());
    age.is_some_and(|age| age <= began.elapsed().as_millis() + 1)
}

/// Runs a statement, and recovers the SQLSTATE of an error even if the client hides it.
///
/// The `request` procedure writes the SQLSTATE into its error messages, but not if the procedure itself is
/// missing or forbidden. To detect those cases, this function calls the procedure again, inside a `DO` block
/// that adds the SQLSTATE to the message.
async fn query<A: Adapter>(
    open: &mut A::Connection,
    sql: &str,
    schema: &str,
) -> Result<Vec<String>, BoxError> {
    let error = match A::query(open, sql).await {
        Err(error) if !has_sqlstate(&*error) => error,
        response => return response,
    };
    let probed =
        A::query(open, &with_sqlstate(&format!("CALL {schema}.request(NULL, NULL, NULL, NULL, NULL)"))).await;
    Err(probed.err().filter(|cause| has_sqlstate(&**cause)).unwrap_or(error))
}

fn refused(error: BoxError, limit: TimeLimit) -> Error {
    let (cause, has_sqlstate) = (error.to_string(), has_sqlstate(&*error));
    match from_client(error, limit.operation) {
        error if has_sqlstate || !error.is_retryable() => error,
        error => error.with_message(format!("the client failed to connect: {cause}: {NO_CONNECTION}")),
    }
}

/// Returns the error for a closed pool. It is retryable, so that a leadership ends as after a lost connection.
fn closed_pool(operation: Operation) -> Error {
    let why = "the application's connection pool is closed: close the coordinator before the pool";
    Error::new(ErrorKind::Unavailable, operation).with_backend(BACKEND).with_message(why)
}

fn panicked(limit: TimeLimit) -> Error {
    Error::new(ErrorKind::Unexpected, limit.operation)
        .with_backend(BACKEND)
        .with_message("the application's `Adapter` implementation panicked")
}

fn not_opened(limit: TimeLimit) -> Error {
    let why = format!("the client did not connect within {:?}: {NO_CONNECTION}", rounded(limit.timeout));
    Error::new(ErrorKind::Timeout, limit.operation).with_backend(BACKEND).with_message(why)
}
