//! Finds out why servers open no session, which the client library does not report.

use std::io;
use std::time::Duration;

use election_core::clock::rounded;
use election_core::{Error, Kind, Operation};
use futures::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::config::Config;
use crate::error::BACKEND;

/// The timeout for diagnosing one server.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(1);

/// A server at its connection limit closes a new connection within this time, before any request.
const IMMEDIATE_CLOSE: Duration = Duration::from_millis(100);

const TLS_HINT: &str = "if this is its TLS port, it needs clients from ZkCoordinator::with_clients, certificates that \
                           have not expired, and a quorum";

/// Whether a server appears to require TLS, and so may reject our clients until a setting is changed. The client
/// library does not report why it got no session.
pub(crate) fn requires_tls(error: &Error) -> bool {
    error.reason().contains(TLS_HINT)
}

/// The error for a connect timeout, with a diagnosis of each server.
pub(crate) async fn connect_timeout_error(config: &Config, error: Option<Error>) -> Error {
    let found = join_all(config.endpoints.iter().map(async |server| {
        let found = timeout(DIAGNOSIS_TIMEOUT, diagnose(server)).await.unwrap_or("does not answer".into());
        format!("{server} {found}")
    }));
    let mut message =
        format!("no server of {} opened a session within {:?}", config.servers(), rounded(config.timeout));
    let found = found.await;
    if found.is_empty() {
        message
            .push_str(": does ZooKeeper run there, with a quorum, and do client and port agree about TLS?");
    } else {
        message = format!("{message}: {}", found.join("; "));
    }
    let unavailable =
        Error::new(Kind::Unavailable, Operation::Connect).with_backend(BACKEND).with_message(message);
    match error {
        Some(error) if !error.is_retryable() => unavailable.with_source(error),
        _ => unavailable,
    }
}

async fn diagnose(server: &str) -> String {
    let addresses = lookup_host(server).await.map(Iterator::count);
    if !matches!(addresses, Ok(1..)) {
        return "has a name that cannot be resolved".into();
    }
    let answer = match TcpStream::connect(server).await {
        Ok(stream) => status(stream).await,
        Err(error) => return format!("cannot be reached ({error})"),
    };
    let answer = match &answer {
        Ok(Some(answer)) => answer.as_slice(),
        Ok(None) => {
            return "closes every connection at once: has this host reached its maxClientCnxns (60 by default)?"
                .into();
        }
        Err(_) => b"",
    };
    let says = |text: &str| answer.windows(text.len()).any(|part| part == text.as_bytes());
    if says("not currently serving") {
        "has no quorum".into()
    } else if says("Zookeeper version") || says("whitelist") {
        "answers, but opened no session in time".into()
    } else if answer.first() == Some(&TLS_ALERT) || answer.is_empty() && speaks_tls(server).await {
        format!("does not answer in plain text: {TLS_HINT}")
    } else if answer.is_empty() {
        "closes the connection without an answer".into()
    } else {
        "is not a ZooKeeper server: check the port".into()
    }
}

/// The first byte of a TLS alert, which a TLS port may send in response to plain text.
const TLS_ALERT: u8 = 0x15;

/// Whether the server answers an empty TLS `ClientHello` with an alert. Closing without an answer is no sign of TLS: a
/// proxy whose server is down does that too, and taking it for TLS would end observations with an error.
async fn speaks_tls(server: &str) -> bool {
    let first_byte = async {
        let mut stream = TcpStream::connect(server).await?;
        stream.write_all(&[0x16, 3, 3, 0, 4, 1, 0, 0, 0]).await?;
        stream.read_u8().await
    };
    first_byte.await.is_ok_and(|byte| byte == TLS_ALERT)
}

/// Sends the `srvr` command and returns the response. `None` if the server closes the connection before that.
async fn status(mut stream: TcpStream) -> io::Result<Option<Vec<u8>>> {
    let mut answer = vec![0; 1024];
    if let Ok(closed) = timeout(IMMEDIATE_CLOSE, stream.read(&mut answer)).await
        && !matches!(closed, Ok(1..))
    {
        return Ok(None);
    }
    // The newline is for TLS ports, which stay silent until they have five bytes.
    stream.write_all(b"srvr\n").await?;
    let length = stream.read(&mut answer).await?;
    answer.truncate(length);
    Ok(Some(answer))
}
