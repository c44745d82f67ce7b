//! An election's checkpoint: the persistent znode `<root>/.checkpoints/<election>`.
//!
//! The znode's data is the line `<format> <token>`, followed by the value. A znode without data counts as
//! never saved, so an administrator can create it beforehand with a custom ACL.

use std::collections::HashMap;
use std::sync::OnceLock;

use election_core::backend::{ErrorExt, Mutex, should_log};
use election_core::{Checkpoint, ElectionName, Error, ErrorKind, FencingToken, Operation, Result};
use zookeeper_client as zk;

use crate::error::ClientError;
use crate::listing;
use crate::session::Session;
use crate::znode_name::CHECKPOINTS;

const FORMAT: &str = "1";

/// The state of the checkpoint's znode when a leader last loaded or saved it. `Nothing` means that the state
/// is unknown.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum Seen {
    #[default]
    Nothing,
    Absent,
    Version(i32),
}

/// Accesses the checkpoint of one election through one session.
pub(crate) struct CheckpointNode<'a> {
    session: &'a Session,
    root: &'a str,
    path: String,
}

impl<'a> CheckpointNode<'a> {
    pub(crate) fn new(session: &'a Session, root: &'a str, election: &str) -> Self {
        Self { session, root, path: format!("{root}/{CHECKPOINTS}/{election}") }
    }

    /// Reads the checkpoint linearizably.
    pub(crate) async fn load(&self) -> Result<(Checkpoint, Seen)> {
        self.session.catch_up(Operation::Checkpoint).await?;
        match self.session.client.get_data(&self.path).await {
            Ok((data, stat)) => Ok((decode(&self.path, &data)?, Seen::Version(stat.version))),
            Err(zk::Error::NoNode) => Ok((Checkpoint::default(), Seen::Absent)),
            Err(error) => Err(self.failed(error)),
        }
    }

    /// Writes the checkpoint in a transaction that checks that the leader's `record` exists, and that the
    /// checkpoint still has the version in `seen`.
    ///
    /// Once a record has been first in the queue, it stays first for as long as it exists. Each save
    /// increments the znode's version, so a delayed earlier save cannot overwrite a later one. The sequence
    /// number of a save is therefore not needed.
    pub(crate) async fn save(
        &self,
        record: &str,
        seen: &Mutex<Seen>,
        token: FencingToken,
        value: &[u8],
    ) -> Result<()> {
        use zk::CheckWriteError::{CheckFailed, OperationFailed};
        let data = [format!("{FORMAT} {token}\n").as_bytes(), value].concat();
        loop {
            // Reset `seen` until the response arrives, because the version is unknown if the response is
            // lost.
            let last = std::mem::take(&mut *seen.lock());
            let version = match last {
                Seen::Nothing => self.stat().await?.map(|stat| stat.version),
                Seen::Absent => None,
                Seen::Version(version) => Some(version),
            };
            match self.write(record, version, &data).await {
                Ok(version) => {
                    *seen.lock() = Seen::Version(version);
                    return Ok(());
                }
                Err(CheckFailed { source: zk::Error::NoNode }) => {
                    return Err(Error::new(ErrorKind::NotLeader, Operation::Checkpoint));
                }
                Err(OperationFailed { source: zk::Error::NoNode, .. }) if version.is_none() => {
                    self.session.create_parent(CHECKPOINTS).await.map_err(|error| self.failed(error))?;
                }
                // Either an earlier save took effect without a response, or an administrator has changed the
                // znode. Read the version again and retry.
                Err(OperationFailed {
                    source: zk::Error::BadVersion | zk::Error::NodeExists | zk::Error::NoNode,
                    ..
                }) => {}
                Err(error) => return Err(self.failed(error.into())),
            }
        }
    }

    /// Deletes the checkpoint. Returns `false` instead if the election, whose znode is `election`, has
    /// candidates, or if a leader has saved since the removal began.
    ///
    /// All attempts of one removal share `first_seen`, the zxid of the save that the removal is meant to
    /// delete.
    ///
    /// A transaction can compare only znode versions, which restart when a znode is recreated. So a delayed
    /// transaction could delete a newer save if both the checkpoint's and the election's znode were deleted
    /// in the meantime. Only an administrator can cause this, because the library never deletes an election's
    /// znode.
    pub(crate) async fn remove(&self, election: &str, first_seen: &OnceLock<Option<i64>>) -> Result<bool> {
        let client = &self.session.client;
        self.session.catch_up(Operation::Checkpoint).await?;
        loop {
            let saved = self.stat().await?;
            let meant = *first_seen.get_or_init(|| saved.map(|stat| stat.mzxid));
            let before_listing = client.check_stat(election).await;
            let before_listing = before_listing.map_err(|error| ClientError(Operation::Checkpoint, error))?;
            if !listing::queue(self.session, election).await?.is_empty() {
                return Ok(false);
            }
            let Some(saved) = saved else { return Ok(true) };
            if Some(saved.mzxid) != meant {
                return Ok(false);
            }
            // Each join writes to the election's znode, so this fails if a candidate has joined since the listing.
            let removed = async {
                let mut write = client.new_multi_writer();
                if let Some(stat) = before_listing {
                    write.add_check_version(election, stat.version)?;
                } else {
                    // A transaction has no other way to check that a znode is absent.
                    write.add_create(
                        election,
                        b"",
                        &zk::CreateMode::Persistent.with_acls(self.session.acls()),
                    )?;
                    write.add_delete(election, None)?;
                }
                write.add_delete(&self.path, Some(saved.version))?;
                write.commit().await.map_err(zk::Error::from)
            };
            match removed.await {
                Ok(_) => return Ok(true),
                Err(zk::Error::BadVersion | zk::Error::NodeExists | zk::Error::NoNode) => {}
                Err(error) => return Err(self.failed(error)),
            }
        }
    }

    /// Reads the znode's metadata from the connected server, which may lag. Returns `None` if the znode is
    /// absent.
    async fn stat(&self) -> Result<Option<zk::Stat>> {
        self.session.client.check_stat(&self.path).await.map_err(|error| self.failed(error))
    }

    /// Overwrites the znode if it has `version`, or creates it if `version` is `None`. Returns the new
    /// version.
    async fn write(
        &self,
        record: &str,
        version: Option<i32>,
        data: &[u8],
    ) -> Result<i32, zk::CheckWriteError> {
        let mut write = self.session.client.new_check_writer(record, None)?;
        if version.is_some() {
            write.add_set_data(&self.path, data, version)?;
        } else {
            write.add_create(&self.path, data, &zk::CreateMode::Persistent.with_acls(self.session.acls()))?;
        }
        Ok(match &write.commit().await?[..] {
            [zk::MultiWriteResult::SetData { stat }] => stat.version,
            _ => 0,
        })
    }

    fn failed(&self, error: zk::Error) -> Error {
        failed(self.root, &self.path, error)
    }
}

/// Reads many checkpoints linearizably. Leaves out those that cannot be read.
pub(crate) async fn read_many(
    session: &Session,
    root: &str,
    elections: &[ElectionName],
) -> Result<HashMap<ElectionName, Checkpoint>> {
    session.catch_up(Operation::Checkpoint).await?;
    let paths: Vec<_> =
        elections.iter().map(|it| CheckpointNode::new(session, root, it.as_str()).path).collect();
    let mut checkpoints = HashMap::new();
    for ((election, path), read) in elections.iter().zip(&paths).zip(listing::data(session, &paths).await?) {
        let checkpoint = match read {
            Ok((data, _)) => decode(path, &data).ok(),
            Err(error) => (error == zk::Error::NoNode).then(Checkpoint::default),
        };
        checkpoints.extend(checkpoint.map(|checkpoint| (election.clone(), checkpoint)));
    }
    Ok(checkpoints)
}

/// Lists the elections that have a checkpoint. Checkpoints that another user has protected are left out, so that they
/// do not hide the other elections.
pub(crate) async fn elections(session: &Session, root: &str) -> Result<Vec<ElectionName>> {
    session.catch_up(Operation::Checkpoint).await?;
    let parent = format!("{root}/{CHECKPOINTS}");
    match session.client.list_children(&parent).await {
        Ok(names) => Ok(names.iter().filter_map(|name| ElectionName::new(name).ok()).collect()),
        Err(zk::Error::NoNode) => Ok(Vec::new()),
        Err(zk::Error::NoAuth) => {
            if should_log("protected checkpoints") {
                tracing::warn!(
                    "the list of elections may be incomplete, because these credentials may not read {parent}"
                );
            }
            Ok(Vec::new())
        }
        Err(error) => Err(failed(root, &parent, error)),
    }
}

fn failed(root: &str, path: &str, error: zk::Error) -> Error {
    let is_denied = error == zk::Error::NoAuth;
    let error = Error::from(ClientError(Operation::Checkpoint, error));
    if !is_denied {
        return error;
    }
    error.with_message(format!(
        "access to {path} is denied, and nothing was changed: create {root}/{CHECKPOINTS} if it is missing, and let these \
         credentials create, read, write and delete in that znode and its children"
    ))
}

fn decode(path: &str, data: &[u8]) -> Result<Checkpoint> {
    if data.is_empty() {
        return Ok(Checkpoint::default());
    }
    let parse = || {
        let end = data.iter().position(|byte| *byte == b'\n')?;
        let mut fields = str::from_utf8(&data[..end]).ok()?.split(' ');
        fields.next().filter(|format| *format == FORMAT)?;
        // Ignore any further fields, which a later version of the library may add.
        let token = FencingToken::new(fields.next()?.parse().ok()?);
        Some(Checkpoint::new(data[end + 1..].to_vec(), token))
    };
    parse().ok_or_else(|| {
        let text = String::from_utf8_lossy(data);
        let why = match text.split_once(' ') {
            Some((found, _)) if found != FORMAT && found.parse::<u16>().is_ok() => format!(
                "the checkpoint {path} has format {found}, and this version reads format {FORMAT}: upgrade this process"
            ),
            _ => format!("{path} does not begin with the line `{FORMAT} TOKEN`: correct or delete the znode"),
        };
        Error::new(ErrorKind::Unexpected, Operation::Checkpoint).with_message(why).into_final()
    })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use anyhow::Context;
    use election_conformance::assert_safe;
    use election_core::Candidate;
    use election_core::backend::leader_record;

    use testkit::zk::Zk;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_late_duplicate_of_a_save_or_a_removal_changes_nothing() -> anyhow::Result<()> {
        let server = Zk::single().await?;
        let coordinator = election_core::Coordinator::connect(
            format!("zk://{}?ttl=40s", server.authority()).parse::<crate::Config>()?,
        )
        .await?;
        let leadership = coordinator.elector("e")?.campaign(Candidate::new("a")?).await?;
        let record = leader_record::<crate::Zk>(&leadership)?;
        let session = record.session.upgrade().context("no session")?;
        let own = record.own().context("no record")?;
        for value in ["first", "second", "third"] {
            leadership.save_checkpoint(value).await?;
        }
        let node = CheckpointNode::new(&session, "/election", "e");
        // Replay the requests of the first two saves.
        for version in [None, Some(0)] {
            node.write(&own.path, version, b"1 1\nlate")
                .await
                .expect_err("SAFETY BROKEN: a late save was accepted");
        }
        assert_eq!(
            leadership.load_checkpoint().await?.value,
            "third",
            "SAFETY BROKEN: an acknowledged save was lost"
        );

        // The same removal is attempted before and after a leader saves and resigns.
        let first_seen = OnceLock::new();
        assert!(!node.remove("/election/e", &first_seen).await?);
        leadership.save_checkpoint("fourth").await?;
        leadership.resign().await?;
        assert_safe!(!node.remove("/election/e", &first_seen).await?, "a late removal deleted a newer save");
        assert_eq!(
            coordinator.checkpoint("e").await?.value,
            "fourth",
            "SAFETY BROKEN: an acknowledged save was lost"
        );
        Ok(())
    }

    #[test]
    fn unknown_fields_are_ignored_and_another_format_is_an_error() {
        let saved = Checkpoint::new(&b"a\nb"[..], FencingToken::new(7));
        assert_eq!(decode("/c", b"1 7\na\nb").unwrap(), saved);
        assert_eq!(decode("/c", b"1 7 later\na\nb").unwrap(), saved);
        assert_eq!(decode("/c", b"").unwrap(), Checkpoint::default());
        for data in ["2 7\na", "1\na", "1 7", "by hand"] {
            assert_eq!(decode("/c", data.as_bytes()).unwrap_err().kind(), ErrorKind::Unexpected, "{data}");
        }
        let error = decode("/c", b"2 7\na").unwrap_err().to_string();
        assert!(error.contains("has format 2, and this version reads format 1: upgrade"), "{error}");
    }
}
