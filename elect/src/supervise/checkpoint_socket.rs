//! The socket through which `elect checkpoint`, inside COMMAND, reaches the supervisor that holds the
//! leadership.
//!
//! The socket is in the abstract namespace, so cleaning the temporary directory does not remove it. However,
//! every user of the machine can send to it. Each request therefore starts with a secret from COMMAND's
//! environment, and the socket uses datagrams, so that other users cannot hold connections open. Any user can
//! also bind the name after the supervisor has died, so each reply starts with a second secret.

use std::{
    env,
    fs::File,
    future::pending,
    io::{self, Read},
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail};
use election::{Checkpoint, ErrorKind, MAX_CHECKPOINT_BYTES, error::Operation};
use serde::{Deserialize, Serialize};

use super::duty::Duty;
use crate::exit;

/// The environment variable that holds `NAME:SECRET:REPLY_SECRET`.
pub(crate) const VARIABLE: &str = "ELECT_CHECKPOINT_SOCKET";

/// Size of the receive buffer. JSON encodes each byte of a checkpoint as up to four bytes.
const LONGEST_DATAGRAM: usize = MAX_CHECKPOINT_BYTES * 8;

/// How long the client waits for a supervisor that is paused or has died.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    Load,
    Save(Vec<u8>),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Reply {
    Loaded(Loaded),
    Saved,
    Failed { code: u8, message: String },
}

/// A serialisable [`Checkpoint`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Loaded {
    pub(crate) value: Vec<u8>,
    pub(crate) token: Option<u64>,
    pub(crate) may_be_stale: bool,
}

impl From<Checkpoint> for Loaded {
    fn from(Checkpoint { value, token, may_be_stale, .. }: Checkpoint) -> Self {
        Self { value: value.into(), token: token.map(|token| token.get()), may_be_stale }
    }
}

/// The supervisor's end of the socket, for one run of COMMAND.
pub(super) struct CheckpointSocket {
    requests: tokio::net::UnixDatagram,
    /// A clone of the same socket, because tokio's type cannot send to an abstract address.
    replies: UnixDatagram,
    name: String,
    secret: String,
    reply_secret: String,
}

impl CheckpointSocket {
    pub(super) fn bind() -> io::Result<Self> {
        let (socket, name) = bind()?;
        socket.set_nonblocking(true)?;
        let requests = tokio::net::UnixDatagram::from_std(socket.try_clone()?)?;
        Ok(Self { requests, replies: socket, name, secret: random()?, reply_secret: random()? })
    }

    /// Returns the value for [`VARIABLE`].
    pub(super) fn address(&self) -> String {
        format!("{}:{}:{}", self.name, self.secret, self.reply_secret)
    }

    /// Answers requests one at a time, so that saves keep their order. `nudged` is called for each [`nudge`].
    pub(super) async fn serve(&self, duty: Duty<'_>, nudged: impl Fn()) -> ! {
        let mut buffer = vec![0; LONGEST_DATAGRAM];
        loop {
            let (length, client) = match self.requests.recv_from(&mut buffer).await {
                Ok(received) => received,
                Err(error) => {
                    tracing::warn!(%error, "cannot receive requests from `elect checkpoint`");
                    pending::<!>().await;
                }
            };
            if length == 0 {
                nudged();
            }
            let request = buffer[..length].strip_prefix(self.secret.as_bytes());
            let done = match request.and_then(|request| serde_json::from_slice(request).ok()) {
                Some(Request::Load) => duty.load().await.map(|checkpoint| Reply::Loaded(checkpoint.into())),
                Some(Request::Save(value)) => duty.save(value).await.map(|()| Reply::Saved),
                None => continue,
            };
            let reply = done.unwrap_or_else(|error| {
                let error = anyhow::Error::new(error);
                Reply::Failed { code: exit::code_of(&error), message: format!("{error:#}") }
            });
            if let Ok(reply) = serde_json::to_vec(&reply) {
                let reply = [self.reply_secret.as_bytes(), &reply].concat();
                // Ignore errors, because the client may have been killed.
                let _ = self.replies.send_to_addr(&reply, &client.into());
            }
        }
    }
}

/// Sends a request to the supervisor at `address`, the value of [`VARIABLE`], and waits for its reply.
pub(crate) fn ask(address: &str, request: &Request) -> Result<Reply> {
    let [name, secret, reply_secret] = address.split(':').collect::<Vec<_>>()[..] else {
        bail!("`{VARIABLE}` is malformed: pass on the value that `elect` set, unchanged");
    };
    let (socket, _) = bind().context("cannot open a Unix socket")?;
    socket.connect_addr(&SocketAddr::from_abstract_name(name)?).context(
        "cannot reach the supervising `elect`: this run of COMMAND has ended, or COMMAND is in another network namespace",
    )?;
    socket.set_write_timeout(Some(ANSWER_WITHIN))?;
    socket.set_read_timeout(Some(ANSWER_WITHIN))?;
    let mut buffer = vec![0; LONGEST_DATAGRAM];
    let sent = socket.send(&[secret.as_bytes(), &serde_json::to_vec(request)?].concat());
    let length = sent.and_then(|_| socket.recv(&mut buffer)).map_err(|error| {
        election::Error::new(ErrorKind::Timeout, Operation::Checkpoint)
            .with_message("the supervising `elect` did not answer, so a save may or may not take effect")
            .with_source(error)
    })?;
    let reply = buffer[..length].strip_prefix(reply_secret.as_bytes()).context(
        "the reply is not from the supervising `elect`: this run of COMMAND has ended, and another process has bound the socket",
    )?;
    Ok(serde_json::from_slice(reply)?)
}

/// Sends an empty datagram, which tells this process's supervisor that the deadline file is missing. Never
/// blocks.
pub(super) fn nudge() -> Result<()> {
    let address = env::var(VARIABLE)?;
    let name = SocketAddr::from_abstract_name(address.split(':').next().unwrap_or_default())?;
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    Ok(socket.send_to_addr(&[], &name).map(drop)?)
}

/// Binds a socket to a random abstract name, and returns both.
fn bind() -> io::Result<(UnixDatagram, String)> {
    let name = format!("elect-{}", random()?);
    Ok((UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name)?)?, name))
}

fn random() -> io::Result<String> {
    let mut bytes = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(format!("{:032x}", u128::from_ne_bytes(bytes)))
}
