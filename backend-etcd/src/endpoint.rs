//! [`Endpoint`]: the client for one server, which is replaced when the credentials have changed.
//!
//! A client reconnects and logs in again by itself, but always with the credentials that it was built with.
//! The endpoint therefore reloads the credentials after each failure. The reload runs in the background while
//! the old client stays in use, so that a slow or failing credential callback cannot block a working
//! connection. Only a request that failed with `PermissionDenied` waits for the reload.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{Credentials, ErrorExt, Mutex, Secrets, runtime};
use election_core::{Error, ErrorKind, Operation, Result};
use etcd_client::{Client, Error as EtcdError};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use crate::config::{Config, SYNTAX};
use crate::connector::{Connections, Connector, Login};
use crate::error;

/// The timeout for connecting and logging in. After it, a new connection is attempted.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The minimum interval between attempts with a password that etcd has rejected. The client logs in again for
/// each failed request, and etcd's password check is deliberately slow, so the retries of a few processes
/// could use up the server's CPU.
const WRONG_PASSWORD_PAUSE: Duration = Duration::from_secs(2);

/// The connection to one server. A client that the application provided counts as a single endpoint.
pub(crate) struct Endpoint {
    pub(crate) name: String,
    /// The source of the credentials. `None` for a client that the application provided, which is never
    /// replaced.
    source: Option<Arc<Credentials<Connector>>>,
    connections: Connections,
    state: Mutex<State>,
    /// Shared by the endpoints of one address, so that they pause together.
    refused: Arc<Refused>,
}

/// A connector whose password etcd has rejected, the error, and when that password was last tried.
type Refused = Mutex<Option<(Arc<Connector>, Error, Instant)>>;

#[derive(Default)]
struct State {
    /// Created on first use, because logging in needs a reachable server.
    client: Option<Arc<Client>>,
    /// The connector that built `client`. A different connector means that the credentials have changed.
    /// `None` if the client must be replaced anyway.
    connector: Option<Arc<Connector>>,
    login: Login,
    /// The latest attempt to connect, and its task.
    connecting: Option<(Connecting, AbortHandle)>,
    /// The error with which etcd rejected the client's password, and when that password was last tried.
    wrong_password: Option<(Error, Instant)>,
}

type Connecting = Shared<BoxFuture<'static, Result<Arc<Client>>>>;

impl Endpoint {
    /// Prepares the endpoints of a configuration. Sends no request.
    pub(crate) async fn all(config: &Config) -> Result<Vec<Arc<Self>>> {
        if let Some(client) = &config.client {
            let state = Mutex::new(State { client: Some(client.0.clone()), ..State::default() });
            return Ok(vec![Arc::new(Self {
                name: "the provided client's endpoints".into(),
                source: None,
                connections: Connections::Reused,
                state,
                refused: Arc::default(),
            })]);
        }
        // `Config::validate` does not check this, because the application may parse a URL with a user and set
        // the password afterwards.
        if config.user.is_some() && config.password.is_none() {
            return Err(Error::invalid_config(
                "cannot log in as a user without a password: use `user:password@`, or set `password_file`",
            ));
        }
        let names: Vec<_> = SYNTAX.addresses(&config.servers)?.iter().map(ToString::to_string).collect();
        let build = {
            let config = config.clone();
            let names = names.clone();
            move |secrets: &Secrets| Connector::new(&config, &names, secrets)
        };
        let credentials = Arc::new(Credentials::new(config.password.as_ref(), config.tls.as_ref(), build));
        credentials.check().await?;
        Ok(names
            .into_iter()
            .map(|name| Self::new(name, &credentials, Connections::Reused, Arc::default()))
            .collect())
    }

    fn new(
        name: String,
        source: &Arc<Credentials<Connector>>,
        connections: Connections,
        refused: Arc<Refused>,
    ) -> Arc<Self> {
        Arc::new(Self { name, source: Some(source.clone()), connections, state: Mutex::default(), refused })
    }

    /// Returns an endpoint for the same address that opens a connection for each request. Returns `None` for a client
    /// that the application provided.
    pub(crate) fn with_new_connections(&self) -> Option<Arc<Self>> {
        Some(Self::new(
            self.name.clone(),
            self.source.as_ref()?,
            Connections::PerRequest,
            self.refused.clone(),
        ))
    }

    /// Makes the next request open a new connection, unless the application provided the client.
    pub(crate) fn disconnect(&self) {
        if self.source.is_some() {
            let mut state = self.state.lock();
            (state.client, state.connector) = (None, None);
        }
    }

    /// Returns the current client, if there is one.
    fn client(&self) -> Option<Arc<Client>> {
        self.state.lock().client.clone()
    }

    /// Sends a request once. If the server rejects the credentials and they have since been rotated, the
    /// error is retryable.
    pub(crate) async fn call<T, Fut: Future<Output = Result<T, EtcdError>>>(
        self: &Arc<Self>,
        operation: Operation,
        limit: Duration,
        request: impl Fn(&Client) -> Fut,
    ) -> Result<T> {
        let attempt = async {
            let client = match self.client() {
                Some(client) => client,
                None => self.connect().await?,
            };
            let error = match self.send(request, &client, operation).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let is_denied = error.kind() == ErrorKind::PermissionDenied;
            // etcd's authentication has been switched on or off since the client was built.
            let is_switched = (is_denied && self.is_login_skipped()) || error::is_auth_off(&error);
            if is_switched {
                self.discard(&client);
            } else if error::is_request_error(&error) {
                return Err(error);
            }
            let current = self.connect();
            if (is_denied || is_switched) && !Arc::ptr_eq(&client, &current.await?) {
                let why =
                    format!("{} rejected the old credentials; the next attempt uses the new ones", self.name);
                return Err(error::new(ErrorKind::Unavailable, operation).with_source(why));
            }
            Err(error)
        };
        let answered = timeout(limit, attempt).await.unwrap_or_else(|_| Err(self.silence()));
        answered.map_err(|error| error.during(operation))
    }

    fn is_login_skipped(&self) -> bool {
        self.state.lock().login == Login::Skipped
    }

    /// Makes the next [`connect`](Self::connect) replace `client`, unless that has already happened.
    fn discard(&self, client: &Arc<Client>) {
        let mut state = self.state.lock();
        if state.client.as_ref().is_some_and(|current| Arc::ptr_eq(current, client)) {
            state.connector = None;
        }
    }

    /// Gets a new auth token, if this endpoint has connected and has a login.
    pub(crate) async fn log_in_again(self: &Arc<Self>, limit: Duration) -> Result<()> {
        let Some(client) = self.client() else { return Ok(()) };
        if self.is_login_skipped() {
            self.discard(&client);
            return timeout(limit, self.connect()).await.unwrap_or_else(|_| Err(self.silence())).map(drop);
        }
        let refresh = |client: &Client| {
            let client = client.clone();
            async move { client.refresh_token().await }
        };
        self.call(Operation::Connect, limit, refresh).await
    }

    /// Sends a request through `client`. If etcd has just rejected the password, returns that error again
    /// without sending anything.
    async fn send<T, Fut: Future<Output = Result<T, EtcdError>>>(
        &self,
        request: impl Fn(&Client) -> Fut,
        client: &Arc<Client>,
        operation: Operation,
    ) -> Result<T> {
        match &mut self.state.lock().wrong_password {
            Some((error, tried)) if tried.elapsed() < WRONG_PASSWORD_PAUSE => return Err(error.clone()),
            Some((_, tried)) => *tried = Instant::now(),
            None => {}
        }
        // Box the request future. It takes several kilobytes, which would enlarge every calling future.
        let answer =
            Box::pin(request(client)).await.map_err(|error| error::from_server(&self.name, error, operation));
        let mut state = self.state.lock();
        if state.client.as_ref().is_some_and(|current| Arc::ptr_eq(current, client)) {
            let rejection = answer.as_ref().err().filter(|error| error::is_wrong_password(error));
            state.wrong_password = rejection.map(|error| (error.clone(), Instant::now()));
        }
        answer
    }

    /// Spawns a task that reloads the credentials and, if the current client does not use them, builds a new
    /// client. The returned future yields the up-to-date client, and need not be awaited.
    ///
    /// The task outlives a request that times out, and the next request waits for the same task. The password check is
    /// deliberately slow: if every process kept restarting its login, none would finish.
    pub(crate) fn connect(self: &Arc<Self>) -> Connecting {
        let mut state = self.state.lock();
        if let Some((connecting, task)) = &state.connecting
            && !task.is_finished()
        {
            return connecting.clone();
        }
        let endpoint = self.clone();
        let task = runtime().spawn(async move {
            timeout(CONNECT_TIMEOUT, endpoint.update()).await.unwrap_or_else(|_| Err(endpoint.silence()))
        });
        let handle = task.abort_handle();
        let stopped = |why| Err(error::new(ErrorKind::Unavailable, Operation::Connect).with_source(why));
        let connecting = task.map(move |connected| connected.unwrap_or_else(stopped)).boxed().shared();
        state.connecting = Some((connecting.clone(), handle));
        connecting
    }

    async fn update(&self) -> Result<Arc<Client>> {
        if let Some(credentials) = &self.source {
            let connector = credentials.load().await?;
            if !self.state.lock().connector.as_ref().is_some_and(|used| Arc::ptr_eq(used, &connector)) {
                let (client, login) = self.build(&connector).await?;
                let mut state = self.state.lock();
                state.client = Some(Arc::new(client));
                state.connector = Some(connector);
                state.login = login;
                state.wrong_password = None;
            }
        }
        // There is no client only if `disconnect` has just removed it.
        self.client().ok_or_else(|| self.silence())
    }

    /// Builds a client. If etcd has just rejected this connector's password, returns that error again instead.
    async fn build(&self, connector: &Arc<Connector>) -> Result<(Client, Login)> {
        if let Some((refused, error, tried)) = &mut *self.refused.lock()
            && Arc::ptr_eq(refused, connector)
        {
            if tried.elapsed() < WRONG_PASSWORD_PAUSE {
                return Err(error.clone());
            }
            *tried = Instant::now();
        }
        let built = connector.connect(&self.name, self.connections).await;
        let built = built.map_err(|error| error::from_server(&self.name, error, Operation::Connect));
        let rejection = built.as_ref().err().filter(|error| error::is_wrong_password(error));
        *self.refused.lock() = rejection.map(|error| (connector.clone(), error.clone(), Instant::now()));
        built
    }

    fn silence(&self) -> Error {
        error::new(ErrorKind::Timeout, Operation::Connect)
            .with_source(format!("{} did not answer", self.name))
    }
}
