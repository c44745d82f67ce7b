//! Translates the errors of the server and of the client libraries.

use std::error::Error as StdError;
use std::fmt;
use std::iter::successors;

use election_core::backend::{ErrorExt, should_log};
use election_core::{BoxError, Error, ErrorKind, Operation};

pub(crate) const BACKEND: &str = "postgres";

// The SQLSTATEs that the functions in `schema.sql` raise.
const SESSION_ENDED: &str = "EL001";
pub(crate) const EARLIER_EPOCH: &str = "EL002";
const NOT_LEADER: &str = "EL003";
pub(crate) const REJECTED_SETTING: &str = "EL004";
const NOT_OWNER: &str = "EL007";
const SUPERSEDED: &str = "EL008";
const MANAGED_CHECKPOINT: &str = "EL009";
pub(crate) const LATER_EPOCH: &str = "EL010";

const DENIED: &str = "42501";
/// The `request` procedure cannot commit, because the connection is already in a transaction.
const FOREIGN_TRANSACTION: &str = "2D000";

/// The SQLSTATEs for a missing schema, function or table, and for an empty `cluster` table.
pub(crate) const NO_SCHEMA: [&str; 4] = ["3F000", "42883", "42P01", "P0002"];

/// Recognises errors by their English text, for clients that hide the SQLSTATE. These errors arise outside the
/// `request` procedure, which would add the SQLSTATE to the message.
///
/// Each row has the SQLSTATE, the start of the message, and a later part of the message. The first match wins.
const BY_MESSAGE: &[(&str, &str, &str)] = &[
    (OF_POOLER, "server login", ""),
    ("26000", "prepared statement", "does not exist"),
    ("42P05", "prepared statement", "already exists"),
    ("28P01", "password authentication failed for user", ""),
    ("28000", "authentication failed for user", ""),
    ("28000", "no pg_hba.conf entry", ""),
    ("28000", "pg_hba.conf rejects", ""),
    ("28000", "role \"", "does not exist"),
    ("28000", "role \"", "is not permitted to log in"),
    ("3D000", "database \"", "does not exist"),
    (DENIED, "permission denied for database", ""),
    ("53300", "too many connections", ""),
    ("53300", "sorry, too many clients", ""),
    ("53300", "remaining connection slots", ""),
];

/// PgBouncer uses this SQLSTATE for all of its own errors.
pub(crate) const OF_POOLER: &str = "08P01";

const POOLER_LOGIN: &str = "check the credentials and the pooler's user list";

/// Fragments of PgBouncer's messages, which are never localised, with the error kind and the advice for each.
/// The first match wins. PgBouncer's other errors are transient.
const POOLER: &[(&str, ErrorKind, &str)] = &[
    // This message may quote an authentication failure, but it is about the pooler's own login to the server.
    ("server login", ErrorKind::Unavailable, "check that the pooler can log in to the primary"),
    ("authentication failed", ErrorKind::PermissionDenied, POOLER_LOGIN),
    ("login rejected", ErrorKind::PermissionDenied, POOLER_LOGIN),
    ("no such user", ErrorKind::PermissionDenied, POOLER_LOGIN),
    ("SSL required", ErrorKind::PermissionDenied, "set `sslmode=require` or a stronger mode"),
    ("no such database", ErrorKind::InvalidConfig, "check the database name"),
    (
        "unsupported startup parameter",
        ErrorKind::InvalidConfig,
        "remove `options` from the URL, and unset `PGOPTIONS`",
    ),
];

const MIXED_UP: &str = "a client that uses prepared statements needs a pooler that tracks them, such as PgBouncer 1.21 \
                        with `max_prepared_statements`. Alternatively, bypass the pooler, or connect by URL";

/// Marks a response that belongs to another client's statement.
#[derive(Debug)]
struct ForeignResponse;

impl fmt::Display for ForeignResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a pooler returned another statement's response: {MIXED_UP}")
    }
}

impl StdError for ForeignResponse {}

pub(crate) fn foreign_response(operation: Operation) -> Error {
    invalid(ForeignResponse.to_string()).with_source(ForeignResponse).during(operation).into_final()
}

/// Returns whether a pooler has confused our prepared statements with those of other clients.
pub(crate) fn is_mixed_up(error: &Error) -> bool {
    error.downcast_ref::<ForeignResponse>().is_some() || has_code(error, &["26000", "42P05"])
}

pub(crate) fn invalid(message: impl Into<String>) -> Error {
    Error::invalid_config(message).with_backend(BACKEND)
}

/// An error that the server has sent.
#[derive(Debug)]
struct ServerError {
    code: String,
    message: String,
    /// The client library's original error.
    source: BoxError,
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} [{}]", self.message, self.code)
    }
}

impl StdError for ServerError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(&*self.source)
    }
}

/// Returns the SQLSTATE and the message, if `error` or one of its sources is an error from the server.
fn sqlstate(error: &(dyn StdError + 'static)) -> Option<(String, String)> {
    written_sqlstate(error)
        .or_else(|| causes(error).find_map(typed_sqlstate))
        .or_else(|| causes(error).find_map(|cause| by_message(&cause.to_string())))
}

fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    successors(Some(error), |&error| error.source())
}

/// Returns the SQLSTATE and the message that the `request` procedure has written into an error's message.
fn written_sqlstate(error: &(dyn StdError + 'static)) -> Option<(String, String)> {
    let typed = causes(error).find_map(typed_sqlstate).map(|(_, message)| message);
    typed.into_iter().chain(causes(error).map(ToString::to_string)).find_map(|text| {
        let (code, message) = text.split_once("SQLSTATE ")?.1.lines().next()?.split_once(": ")?;
        (code.len() == 5).then(|| (code.into(), message.into()))
    })
}

/// Returns whether the `request` procedure has raised the error, and so has committed nothing. Other errors of the server,
/// such as its shutdown, can follow a commit.
pub(crate) fn was_rolled_back(error: &Error) -> bool {
    error.downcast_ref::<ServerError>().is_some_and(|error| written_sqlstate(&*error.source).is_some())
}

fn by_message(text: &str) -> Option<(String, String)> {
    let of_pooler = POOLER.iter().map(|(start, ..)| (OF_POOLER, *start, ""));
    BY_MESSAGE.iter().copied().chain(of_pooler).find_map(|(code, start, later)| {
        let message = text[text.find(start)?..].lines().next()?;
        message.contains(later).then(|| (code.into(), message.into()))
    })
}

#[allow(unused_variables, reason = "used only with a client's feature")]
fn typed_sqlstate(error: &(dyn StdError + 'static)) -> Option<(String, String)> {
    #[cfg(feature = "tokio-postgres")]
    if let Some(error) = error.downcast_ref::<tokio_postgres::error::DbError>() {
        return Some((error.code().code().into(), error.message().into()));
    }
    #[cfg(feature = "sqlx")]
    if let Some(sqlx::Error::Database(error)) = error.downcast_ref() {
        return Some((error.code()?.into(), error.message().into()));
    }
    None
}

pub(crate) fn has_sqlstate(error: &(dyn StdError + 'static)) -> bool {
    sqlstate(error).is_some()
}

/// Wraps `sql` in a single statement that adds the SQLSTATE to any error message, as the `request` procedure does.
pub(crate) fn with_sqlstate(sql: &str) -> String {
    format!(
        "DO $block$ BEGIN EXECUTE $sql${sql}$sql$; \
         EXCEPTION WHEN OTHERS THEN RAISE 'SQLSTATE %: %', SQLSTATE, SQLERRM USING ERRCODE = SQLSTATE; END $block$"
    )
}

/// Returns the server's own message, if `error` has one of these SQLSTATEs.
pub(crate) fn message_with_code<'a>(error: &'a Error, codes: &[&str]) -> Option<&'a str> {
    let found = error.downcast_ref::<ServerError>()?;
    codes.contains(&found.code.as_str()).then_some(&found.message)
}

/// Returns whether the connection must be replaced after this error. Even a connection that is still open may
/// lead to a former primary, which can continue to accept connections and answer reads.
pub(crate) fn is_connection_useless(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout)
}

pub(crate) fn log_pooler() {
    if should_log("a pooler is in front of PostgreSQL") {
        tracing::info!(
            "connected through a pooler, so `LISTEN` is disabled and a handover takes up to one `poll` interval. If the \
             pooler is in session mode, set `listen=yes` in the URL or `listen = Some(true)` in the `Config`"
        );
    }
}

pub(crate) fn has_code(error: &Error, codes: &[&str]) -> bool {
    message_with_code(error, codes).is_some()
}

/// Returns whether the error says that the database, the schema or a part of the schema does not exist.
pub(crate) fn is_missing(error: &Error) -> bool {
    // `ON CONFLICT` fails with 42P10 until a restore has created the primary keys, which it does last.
    has_code(error, &NO_SCHEMA) || has_code(error, &["3D000", "42P10"])
}

pub(crate) fn from_client(error: BoxError, operation: Operation) -> Error {
    // One of this library's own errors, such as a credential that could not be read.
    if let Some(ours) = error.downcast_ref::<Error>() {
        return ours.clone().during(operation);
    }
    if let Some((code, message)) = sqlstate(&*error) {
        let (kind, advice) = classify_pooler(&code, &message)
            .or_else(|| classify_denial(&code, &message))
            .unwrap_or_else(|| classify(&code));
        let error = ServerError { code, message, source: error };
        let message = format!("{error}: {advice}");
        let error =
            Error::new(kind, operation).with_backend(BACKEND).with_message(message).with_source(error);
        let is_final = has_code(&error, &[REJECTED_SETTING]) || is_mixed_up(&error);
        return if is_final { error.into_final() } else { error };
    }
    // tokio-postgres names only the step that failed; the reason is in its source.
    let cause = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    let is_login = error.to_string() == "authentication error" || cause.contains("password missing");
    let (kind, advice) = if is_login || cause.contains("certificate") {
        (ErrorKind::PermissionDenied, "check the credentials and the certificates")
    } else if cause.contains("does not support TLS") {
        (ErrorKind::Unavailable, "enable TLS on the server, or set `sslmode=prefer`")
    } else {
        (ErrorKind::Unavailable, "check that the primary is running and reachable")
    };
    Error::new(kind, operation)
        .with_backend(BACKEND)
        .with_message(format!("{cause}: {advice}"))
        .with_source(error)
}

fn classify_pooler(code: &str, message: &str) -> Option<(ErrorKind, &'static str)> {
    let (_, kind, advice) = POOLER.iter().find(|(text, ..)| code == OF_POOLER && message.contains(text))?;
    Some((*kind, advice))
}

/// Chooses specific advice for `insufficient_privilege` from the English message. Returns `None` for other
/// messages and languages, which get the general advice of `classify`.
fn classify_denial(code: &str, message: &str) -> Option<(ErrorKind, &'static str)> {
    let advice = match code {
        DENIED if message.contains("row-level security") => {
            "the role must see all candidates: run `ALTER TABLE … DISABLE ROW LEVEL SECURITY` on the schema's tables, or \
             connect as their owner"
        }
        DENIED if message.contains("for database") => {
            "the role needs `GRANT CONNECT ON DATABASE` to log in, and `GRANT CREATE ON DATABASE` for `create=yes`"
        }
        _ => return None,
    };
    Some((ErrorKind::PermissionDenied, advice))
}

fn classify(code: &str) -> (ErrorKind, &'static str) {
    match (code, code.get(..2).unwrap_or_default()) {
        (SESSION_ENDED | LATER_EPOCH, _) => (ErrorKind::SessionLost, "campaign again"),
        (EARLIER_EPOCH, _) => (
            ErrorKind::Unavailable,
            "the server is a former primary, belongs to another cluster, or was restored",
        ),
        (NOT_LEADER, _) => (ErrorKind::NotLeader, "roll back, stop the work, and campaign again"),
        (SUPERSEDED, _) => (
            ErrorKind::Refused,
            "a later save has committed: roll back, and continue from the later checkpoint",
        ),
        (MANAGED_CHECKPOINT, _) => {
            (ErrorKind::Refused, "roll back, and use a separate election for this work")
        }
        (REJECTED_SETTING, _) => (
            ErrorKind::InvalidConfig,
            "use the version of the library that created the schema, or stop all processes and switch them to a new \
             schema. In a new schema, fencing tokens start again and the old checkpoints are absent",
        ),
        // Retryable, because the next connection may not be in a transaction.
        (FOREIGN_TRANSACTION, _) => {
            (ErrorKind::Unavailable, "the adapter must not return a connection that is in a transaction")
        }
        _ if NO_SCHEMA.contains(&code) => (
            ErrorKind::InvalidConfig,
            "on first use, create the schema with `create=yes` in the URL, `create = true` in the `Config`, or \
             `Config::migration`; if a restore is in progress, wait for it; if a table was dropped, restore it from a backup",
        ),
        // A table or function of the same name exists, or lacks a column.
        ("42P07" | "42723" | "42703", _) => (
            ErrorKind::InvalidConfig,
            "the schema has conflicting objects or is incomplete: choose another schema, or drop this one while no process runs",
        ),
        ("26000" | "42P05", _) => (ErrorKind::InvalidConfig, MIXED_UP),
        ("0A000", _) => {
            (ErrorKind::InvalidConfig, "this server lacks a required PostgreSQL feature: use another server")
        }
        ("3D000", _) => (ErrorKind::InvalidConfig, "check the database name"),
        (NOT_OWNER, _) => (ErrorKind::PermissionDenied, "connect once as that owner with `create=yes`"),
        (DENIED, _) => (
            ErrorKind::PermissionDenied,
            "check the role's grants: it needs `USAGE` on the schema and its sequences, and \
             `SELECT, INSERT, UPDATE, DELETE ON ALL TABLES` and `EXECUTE ON ALL ROUTINES` in the schema",
        ),
        (_, "28") => (ErrorKind::PermissionDenied, "check the credentials and the role's grants"),
        ("55P03", _) => (
            ErrorKind::Timeout,
            "retry; if this persists, call the schema's `foreign_lockers()` function to see who may hold the lock",
        ),
        // A cancelled statement, a deadlock or a serialization failure.
        ("57014", _) | (_, "40") => (ErrorKind::Timeout, "retry"),
        ("25P03", _) => (
            ErrorKind::Unavailable,
            "a transaction that holds the fence lock may idle for at most `ttl`: commit before pausing",
        ),
        ("53300", _) => (
            ErrorKind::Unavailable,
            "raise the connection limit: each process needs two connections, and briefly a third",
        ),
        (_, "53" | "54") => (ErrorKind::Unavailable, "free that resource on the server, or raise its limit"),
        // A connection failure, a read-only server, a standby, a shutdown or an I/O error.
        (_, "08" | "25" | "55" | "57" | "58") => (ErrorKind::Unavailable, "retry on a running primary"),
        _ => (ErrorKind::Unexpected, "see the server's log"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_class_of_sqlstate_has_its_kind() {
        for (kind, codes) in [
            (ErrorKind::SessionLost, &["EL001", "EL010"][..]),
            (ErrorKind::NotLeader, &["EL003"]),
            (ErrorKind::Refused, &["EL008", "EL009"]),
            (ErrorKind::InvalidConfig, &["EL004", "3F000", "42883", "42P01", "P0002", "3D000"]),
            (ErrorKind::InvalidConfig, &["42P07", "42723", "42703", "0A000", "26000", "42P05"]),
            (ErrorKind::Unavailable, &["53100", "54000"]),
            (ErrorKind::PermissionDenied, &["EL007", "42501", "28P01", "28000"]),
            (ErrorKind::Timeout, &["55P03", "57014", "40001", "40P01"]),
            (
                ErrorKind::Unavailable,
                &["EL002", "2D000", "08P01", "25006", "53300", "55000", "57P01", "57P03"],
            ),
            (ErrorKind::Unexpected, &["XX000", "22003", ""]),
        ] {
            codes.iter().for_each(|code| assert_eq!(classify(code).0, kind, "{code}"));
        }
    }

    #[test]
    fn transient_pooler_errors_are_retryable() {
        for message in [
            "no more connections allowed (max_client_conn)",
            "query_wait_timeout",
            "server conn crashed?",
            "server login has been failing, cached error: SASL authentication failed",
        ] {
            assert_eq!(kinds(message), [ErrorKind::Unavailable; 2], "{message}");
        }
    }

    #[test]
    fn a_poolers_refusals_are_final() {
        for message in
            ["SASL authentication failed", "\"trust\" authentication failed", "unix socket login rejected"]
        {
            assert_eq!(kinds(message), [ErrorKind::PermissionDenied; 2], "{message}");
        }
    }

    #[test]
    fn mixed_up_statements_are_recognised_by_type_and_not_by_text() {
        let foreign = foreign_response(Operation::Renew);
        assert_eq!(foreign.reason(), format!("a pooler returned another statement's response: {MIXED_UP}"));
        assert!(is_mixed_up(&foreign.with_message("reworded")));
        for code in ["26000", "42P05"] {
            assert!(is_mixed_up(&from_client(format!("SQLSTATE {code}: s7").into(), Operation::Renew)));
        }
        assert!(!is_mixed_up(&invalid(MIXED_UP)));
    }

    /// Returns the error kind of `message` from a client that shows the SQLSTATE, and from one that hides it.
    fn kinds(message: &str) -> [ErrorKind; 2] {
        [format!("SQLSTATE 08P01: {message}"), message.into()]
            .map(|text| from_client(text.into(), Operation::Connect).kind())
    }
}
