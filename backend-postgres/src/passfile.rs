//! libpq's password file, `~/.pgpass`: lines of `host:port:database:user:password`.

use std::fs::{self, File};
#[cfg(unix)]
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use election_core::Credential;
use election_core::backend::url::Address;

use crate::libpq::{DEFAULT_HOST, Parameters, user_file};

/// Returns the password file, unless libpq would ignore it.
pub(crate) fn find(parameters: &Parameters) -> Option<Credential> {
    let named = parameters.get("passfile").map(PathBuf::from);
    let path = named.clone().or_else(|| user_file(".pgpass", "pgpass.conf"))?;
    let why = match fs::metadata(&path) {
        Err(_) if named.is_none() => return None,
        Err(why) => why.to_string(),
        Ok(file) if !file.is_file() || file.len() == 0 => return None,
        // Windows has no Unix permissions, and libpq skips this check there.
        #[cfg(unix)]
        Ok(file) if file.permissions().mode() & 0o077 != 0 => "other users have access: run chmod 600".into(),
        Ok(_) => match File::open(&path) {
            Ok(_) => return Some(Credential::file(path)),
            Err(why) => why.to_string(),
        },
    };
    tracing::warn!(?path, why, "ignoring the PostgreSQL password file");
    None
}

/// Returns the password of the first line that matches.
pub(crate) fn look_up(contents: &[u8], server: &Address, database: &str, user: &str) -> Option<Vec<u8>> {
    let host = if server.host == DEFAULT_HOST { "localhost" } else { &server.host };
    let port = server.port.to_string();
    contents.split(|byte| *byte == b'\n').find_map(|line| {
        let mut rest = line.strip_suffix(b"\r").unwrap_or(line);
        for wanted in [host, &port, database, user] {
            rest = match (rest.strip_prefix(b"*:"), field(rest)) {
                (Some(after), _) => after,
                (None, (found, after)) => after.filter(|_| found == wanted.as_bytes())?,
            };
        }
        Some(field(rest).0)
    })
}

/// Returns the first field, unescaped, and the rest of the line if a colon follows the field.
fn field(line: &[u8]) -> (Vec<u8>, Option<&[u8]>) {
    let mut field = Vec::new();
    let mut bytes = line.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b':' => return (field, Some(bytes.as_slice())),
            b'\\' => field.push(*bytes.next().unwrap_or(byte)),
            _ => field.push(*byte),
        }
    }
    (field, None)
}
