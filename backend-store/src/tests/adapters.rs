//! Tests that `check` and `connect` detect adapters that break the contract of `Store`.

use async_trait::async_trait;
use election_core::{Candidate, Coordinator};
use tokio::time::timeout;

use super::world::{Memory, Paused, World};
use crate::{Cell, Config, Store, StoreError, Version, check};

#[derive(Debug, Clone, Copy, PartialEq)]
enum Flaw {
    None,
    IgnoresVersions,
    /// Rejects a write while another write is in progress, but never compares versions.
    OnlyLocks,
    IgnoresAbsence,
    RejectsCreation,
    RejectsUpdates,
    ComparesAndThenWrites,
    IgnoresCase,
    CutsValues,
    ListsOnePage,
    ListsOtherVersions,
    /// Returns an empty listing while a cell named "cut off" exists.
    ListsNothing,
    MayNotDelete,
    Panics,
    /// Once a cell named "cut off" exists, a gateway confirms every write with the same version.
    HasGateway,
}

struct Flawed(Memory, World, Flaw, tokio::sync::Mutex<()>);

#[async_trait]
impl Store for Flawed {
    async fn get(&self, key: &str) -> Result<Option<Cell>, StoreError> {
        assert_ne!(self.2, Flaw::Panics);
        self.0.get(&if self.2 == Flaw::IgnoresCase { key.to_lowercase() } else { key.into() }).await
    }

    async fn swap(
        &self,
        key: &str,
        expected: Option<&Version>,
        mut value: Vec<u8>,
    ) -> Result<Option<Version>, StoreError> {
        if self.2 == Flaw::HasGateway && self.1.0.lock().cells.contains_key("cut off") {
            return Ok(Some(Version::new("page")));
        }
        if self.2 == Flaw::CutsValues {
            value.truncate(65_535);
        }
        let overwrites = match self.2 {
            Flaw::IgnoresVersions => expected.is_some(),
            Flaw::OnlyLocks => {
                let Ok(_lock) = self.3.try_lock() else { return Ok(None) };
                self.get(key).await.is_ok()
            }
            Flaw::IgnoresAbsence => expected.is_none(),
            Flaw::RejectsCreation if expected.is_none() => return Ok(None),
            Flaw::RejectsUpdates if expected.is_some() => return Ok(None),
            Flaw::ComparesAndThenWrites => self.get(key).await?.map(|cell| cell.version).as_ref() == expected,
            _ => false,
        };
        if overwrites {
            Ok(Some(self.1.0.lock().put(key, value)))
        } else {
            self.0.swap(key, expected, value).await
        }
    }

    async fn list(&self) -> Result<Vec<(String, Version)>, StoreError> {
        let mut all = self.0.list().await?;
        match self.2 {
            Flaw::ListsOnePage => all.truncate(1000),
            Flaw::ListsOtherVersions => all.iter_mut().for_each(|(_, version)| *version = Version::new(0)),
            Flaw::ListsNothing if all.iter().any(|(key, _)| key == "cut off") => all.clear(),
            _ => {}
        }
        Ok(all)
    }

    async fn delete(&self, key: &str) -> Result<(), StoreError> {
        if self.2 == Flaw::MayNotDelete {
            Err(StoreError::denied("no right to delete"))
        } else {
            self.0.delete(key).await
        }
    }
}

fn config(world: &World, flaw: Flaw) -> Paused {
    let world = world.clone();
    Paused(Config::new(move || {
        let world = world.clone();
        async move { Ok(Flawed(world.link().open().await?, world, flaw, ().into())) }
    }))
}

#[tokio::test(start_paused = true)]
async fn check_names_the_rule_that_an_adapter_breaks() {
    let world = World::default();
    check(config(&world, Flaw::None)).await.unwrap();
    for (flaw, why) in [
        (Flaw::IgnoresVersions, "from an earlier version must fail"),
        (Flaw::IgnoresAbsence, "from None must fail"),
        (Flaw::ComparesAndThenWrites, "only one may succeed"),
        (Flaw::IgnoresCase, "VARBINARY"),
        (Flaw::CutsValues, "of 4194304 bytes"),
        (Flaw::ListsOnePage, "all its pages"),
        (Flaw::ListsOtherVersions, "with the version"),
    ] {
        let error = check(config(&world, flaw)).await.unwrap_err();
        assert!(error.to_string().contains(why), "{flaw:?}: {error}");
    }
    assert!(world.0.lock().cells.is_empty());
}

#[tokio::test(start_paused = true)]
async fn connect_refuses_a_store_that_cannot_elect() {
    for (flaw, why) in [
        (Flaw::IgnoresVersions, "two writes from one version"),
        (Flaw::ComparesAndThenWrites, "two writes from one version"),
        (Flaw::OnlyLocks, "(an outdated version) was false"),
        (Flaw::IgnoresAbsence, "(no such key) was false"),
        (Flaw::RejectsCreation, "rejects conditional writes"),
        (Flaw::RejectsUpdates, "rejects conditional writes"),
        (Flaw::ListsOtherVersions, "listing"),
        (Flaw::MayNotDelete, "no right to delete"),
        (Flaw::Panics, "panicked"),
    ] {
        let error = Coordinator::connect(config(&World::default(), flaw)).await.unwrap_err();
        assert!(error.to_string().contains(why), "{flaw:?}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_version_that_never_changes_ends_the_leadership_by_its_true_deadline() {
    let world = World::default();
    let coordinator = Coordinator::connect(config(&world, Flaw::HasGateway)).await.unwrap();
    let leader = coordinator.elector("e").unwrap().campaign(Candidate::default()).await.unwrap();
    world.0.lock().put("cut off", Vec::new());
    timeout(leader.timing().ttl, leader.ended()).await.expect("SAFETY BROKEN: false renewals have counted");
}

#[tokio::test(start_paused = true)]
async fn a_listing_that_is_incomplete_for_a_while_is_no_final_error() {
    let world = World::default();
    let coordinator = Coordinator::connect(config(&world, Flaw::ListsNothing)).await.unwrap();
    let elector = coordinator.elector("e").unwrap();
    let leader = elector.campaign(Candidate::default()).await.unwrap();
    world.0.lock().put("cut off", Vec::new());
    world.0.lock().is_down = true;
    leader.ended().await;
    world.0.lock().is_down = false;
    let error = elector.campaign(Candidate::default()).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    world.0.lock().remove("cut off");
    drop((leader, elector.campaign(Candidate::default()).await.unwrap()));
}

#[cfg(all(feature = "redis", target_os = "linux"))]
#[tokio::test]
async fn an_address_that_drops_packets_does_not_hide_the_next() -> anyhow::Result<()> {
    use tokio::net::{TcpListener, TcpSocket, TcpStream};

    let socket = TcpSocket::new_v4()?;
    socket.bind("127.0.0.1:0".parse()?)?;
    let (silent, next) = (socket.listen(0)?, TcpListener::bind("127.0.0.1:0").await?);
    // Linux drops packets while the backlog is full.
    let _backlog = TcpStream::connect(silent.local_addr()?).await?;
    let connect = crate::redis::connect_any(vec![silent.local_addr()?, next.local_addr()?]);
    assert_eq!(timeout(std::time::Duration::from_secs(30), connect).await??.peer_addr()?, next.local_addr()?);
    Ok(())
}
