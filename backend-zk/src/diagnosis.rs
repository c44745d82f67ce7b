//! Diagnoses why no session can be opened, because the client library does not report the reason.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use election_core::backend::should_log;
use election_core::clock::rounded;
use election_core::{Error, ErrorKind, Operation};
use futures::future::join_all;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::connector::Connector;

/// The shortest timeout for diagnosing one server.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(1);

/// A server at its connection limit closes a new connection within this time, before any request.
const IMMEDIATE_CLOSE: Duration = Duration::from_millis(100);

/// The reason why no session can be opened on one server.
#[derive(Debug)]
enum Finding {
    Slow,
    TlsPort,
    HandshakeFailed(String),
    Other(String),
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Slow => f.write_str("answers, but opened no session before the timeout"),
            Self::TlsPort => f.write_str(
                "does not answer in plain text: if this is its TLS port, use `zks://`, and check that the servers have a \
                 quorum and certificates that have not expired",
            ),
            Self::HandshakeFailed(why) => write!(f, "fails the TLS handshake ({why})"),
            Self::Other(text) => f.write_str(text),
        }
    }
}

/// The source error of a connect timeout. It displays only `refusal`, because the outer error's message
/// already lists the findings for each server.
#[derive(Debug)]
struct Diagnosis {
    is_slow: bool,
    requires_tls: bool,
    /// The error of the last attempt, unless that was retryable.
    refusal: Option<Error>,
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.refusal.as_ref().map_or(Ok(()), |refusal| write!(f, "{refusal}"))
    }
}

impl std::error::Error for Diagnosis {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.refusal.as_ref().map(|refusal| refusal as _)
    }
}

/// Returns whether the diagnosis found a server that works, and may only need more time.
pub(crate) fn is_slow(error: &Error) -> bool {
    error.downcast_ref::<Diagnosis>().is_some_and(|diagnosis| diagnosis.is_slow)
}

/// Returns whether the diagnosis suggests that a server rejects our clients because of TLS, which may persist
/// until a setting is changed. This is an inference, because the client library does not report why it got no
/// session.
pub(crate) fn requires_tls(error: &Error) -> bool {
    error.downcast_ref::<Diagnosis>().is_some_and(|diagnosis| diagnosis.requires_tls)
}

/// Creates the error for a connect timeout of `limit`, with a diagnosis of each server.
pub(crate) async fn connect_timeout_error(
    connector: &Connector,
    limit: Duration,
    error: Option<Error>,
) -> Error {
    let config = &connector.config;
    let (lines, found) = diagnose_all(connector).await;
    let all_refuse = found.iter().all(|found| matches!(found, Finding::HandshakeFailed(_)));
    let diagnosis = Diagnosis {
        is_slow: found.iter().any(|found| matches!(found, Finding::Slow)),
        requires_tls: all_refuse || found.iter().any(|found| matches!(found, Finding::TlsPort)),
        refusal: error.filter(|error| !all_refuse && !error.is_retryable()),
    };
    let (kind, summary) = if all_refuse {
        (ErrorKind::PermissionDenied, "TLS fails with every server (check `ca`, `cert` and `key`)".to_owned())
    } else {
        let servers = config.server_list();
        (
            ErrorKind::Unavailable,
            format!("no server ({servers}) opened a session within {:?}", rounded(limit)),
        )
    };
    let message = format!("{summary}: {}", lines.join("; "));
    Error::new(kind, Operation::Connect).with_message(message).with_source(diagnosis)
}

/// Logs a diagnosis of each server, unless one of the servers works.
pub(crate) async fn log_outage(connector: Arc<Connector>) {
    let (lines, found) = diagnose_all(&connector).await;
    let cause = lines.join("; ");
    if !found.iter().any(|found| matches!(found, Finding::Slow)) && should_log(&cause) {
        tracing::warn!("cannot reconnect to ZooKeeper, retrying: {cause}");
    }
}

/// Diagnoses all servers concurrently. Returns a description and a finding for each server.
async fn diagnose_all(connector: &Connector) -> (Vec<String>, Vec<Finding>) {
    let config = &connector.config;
    // Wait longer than the client does by default, to distinguish a slow server from an unresponsive one.
    let patience = DIAGNOSIS_TIMEOUT.max(config.session.timeout * 3 / 4);
    let found = join_all(config.servers.iter().map(async |server| {
        let found = timeout(patience, diagnose(connector, server)).await;
        let found =
            found.unwrap_or(Finding::Other(format!("does not answer within {:?}", rounded(patience))));
        (format!("{server} {found}"), found)
    }));
    found.await.into_iter().unzip()
}

async fn diagnose(connector: &Connector, server: &str) -> Finding {
    let addresses = lookup_host(server).await.map(Iterator::count);
    if !matches!(addresses, Ok(1..)) {
        return Finding::Other("has a name that cannot be resolved".into());
    }
    let answer = match TcpStream::connect(server).await {
        #[cfg(feature = "tls-aws-lc-rs")]
        Ok(stream) if connector.config.tls.is_some() => match connector.handshake(server, stream).await {
            Ok(stream) => status(stream).await,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(error),
            Err(_) => {
                return Finding::Other(
                    "closes the connection before the TLS handshake: is this its `secureClientPort`?".into(),
                );
            }
        },
        Ok(stream) => status(stream).await,
        Err(error) => return Finding::Other(format!("cannot be reached ({error})")),
    };
    let answer = match &answer {
        Ok(Some(answer)) => answer.as_slice(),
        Ok(None) => {
            return Finding::Other(
                    "closes every connection at once: has this host reached the server's `maxClientCnxns` (60 by default)?"
                    .into(),
            );
        }
        // rustls reports both an invalid server certificate and the server's alert about our certificate as
        // `InvalidData`.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            return Finding::HandshakeFailed(error.to_string());
        }
        Err(_) => b"",
    };
    let says = |text: &str| answer.windows(text.len()).any(|part| part == text.as_bytes());
    if says("not currently serving") {
        Finding::Other("has no quorum".into())
    } else if says("Zookeeper version") || says("whitelist") {
        Finding::Slow
    } else if connector.config.tls.is_none()
        && (answer.first() == Some(&TLS_ALERT) || answer.is_empty() && speaks_tls(server).await)
    {
        Finding::TlsPort
    } else if answer.is_empty() {
        Finding::Other("closes the connection without an answer".into())
    } else {
        Finding::Other("is not a ZooKeeper server: check the port".into())
    }
}

/// The first byte of a TLS alert, which a TLS port may send in response to plain text.
const TLS_ALERT: u8 = 0x15;

/// Returns whether the server answers an empty TLS `ClientHello` with an alert. Closing without an answer
/// does not indicate TLS, because a proxy does the same when its server is down. Mistaking that for TLS would
/// end the observers' streams with an error.
async fn speaks_tls(server: &str) -> bool {
    let first_byte = async {
        let mut stream = TcpStream::connect(server).await?;
        stream.write_all(&[0x16, 3, 3, 0, 4, 1, 0, 0, 0]).await?;
        stream.read_u8().await
    };
    first_byte.await.is_ok_and(|byte| byte == TLS_ALERT)
}

/// Sends the `srvr` command and returns the response. Returns `None` if the server closes the connection
/// before the command is sent.
async fn status(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<Option<Vec<u8>>> {
    let mut answer = vec![0; 1024];
    match timeout(IMMEDIATE_CLOSE, stream.read(&mut answer)).await {
        Ok(Err(alert)) if alert.kind() == io::ErrorKind::InvalidData => return Err(alert),
        Ok(Ok(0) | Err(_)) => return Ok(None),
        Ok(Ok(_)) | Err(_) => {}
    }
    // The newline is for TLS ports, which stay silent until they have five bytes.
    stream.write_all(b"srvr\n").await?;
    let length = stream.read(&mut answer).await?;
    answer.truncate(length);
    Ok(Some(answer))
}
