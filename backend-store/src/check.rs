//! [`check`]: tests an adapter against the contract of [`Store`].

use std::time::Duration;

use election_core::backend::{Mutex, random};
use election_core::{ErrorKind, Result};
use futures::future::{join_all, try_join_all};

use crate::cells::MAX_CELL_BYTES;
use crate::config::Settings;
use crate::connection::within;
use crate::error::error;
use crate::store::{Cell, Store, Version};

const CLIENTS: usize = 4;
const RACES: usize = 50;
/// The number of keys for the listing test, which exceeds the usual page size of a listing.
const MANY: usize = 1100;

/// Tests the store of `config` against the contract of [`Store`], including concurrent writes. Call this from
/// a test, against the kind of server that you will use in production. `config` is a
/// [`Config`](crate::Config), or the `Config` of the Redis or S3 backend.
///
/// The check opens the store four times and sends about 4,000 requests. It touches only keys that begin with
/// `check.`, and deletes them afterwards. It cannot detect whether a restart or a failover loses writes.
///
/// # Errors
/// [`ErrorKind::InvalidConfig`], naming the rule that is broken; or the error of a request.
///
/// # Cancel safety
/// Dropping the future leaves the check's keys in the store. Elections ignore those keys.
pub async fn check(config: impl Settings) -> Result<()> {
    let config = config.into_config().await?;
    let limit = config.session.timeout;
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        clients.push(within(limit, (config.open)()).await?);
    }
    let test = Test { clients, limit, prefix: format!("check.{:016x}.", random()), keys: Mutex::default() };
    let checked = async {
        let generation = test.clients[0].generation();
        require(
            test.clients.iter().all(|client| client.generation() == generation),
            "`generation` must be the same for all clients",
        )?;
        test.conditions().await?;
        test.keys_and_values().await?;
        test.races().await?;
        test.long_listing().await
    };
    checked.await.and(test.deletions().await)
}

struct Test {
    clients: Vec<Box<dyn Store>>,
    limit: Duration,
    prefix: String,
    keys: Mutex<Vec<String>>,
}

impl Test {
    async fn conditions(&self) -> Result<()> {
        let key = self.key("conditions");
        require(self.get(0, &key).await?.is_none(), "`get` must return None for a new key")?;
        let mut versions = Vec::new();
        for _ in 0..5 {
            let cell = self.write(&key, versions.last(), unique()).await?;
            require(!versions.contains(&cell.version), "each write must produce a new version")?;
            require(
                self.swap(1, &key, None, unique()).await?.is_none(),
                "`swap` from None must fail if the cell exists",
            )?;
            for stale in &versions {
                let swapped = self.swap(1, &key, Some(stale), unique()).await?;
                require(swapped.is_none(), "`swap` from an earlier version must fail")?;
            }
            let read = self.get(1, &key).await?.filter(|read| *read == cell);
            versions
                .push(read.ok_or_else(|| broken("a `swap` that fails must not change the cell"))?.version);
        }
        Ok(())
    }

    async fn keys_and_values(&self) -> Result<()> {
        self.write(&self.key("case"), None, unique()).await?;
        let other = self.get(0, &self.key("CASE")).await?;
        require(
            other.is_none(),
            "keys that differ in case must be different cells: in MySQL, use VARBINARY",
        )?;
        for name in ["case.", "case..a_b-9", &"x".repeat(200 - self.prefix.len())] {
            self.write(&self.key(name), None, unique()).await?;
        }
        let every_byte: Vec<u8> = (0..=u8::MAX).collect();
        self.write(&self.key("large"), None, every_byte.repeat(MAX_CELL_BYTES / every_byte.len()))
            .await
            .map(drop)
    }

    async fn races(&self) -> Result<()> {
        for round in 0..RACES {
            let key = self.key(&format!("race-{round}"));
            let created = self.race(&key, None).await?;
            self.race(&key, Some(&created)).await?;
        }
        Ok(())
    }

    /// Sends concurrent swaps from the same version, two from each client, and checks that exactly one
    /// succeeds.
    async fn race(&self, key: &str, expected: Option<&Version>) -> Result<Version> {
        let swap = async |client| {
            let value = unique();
            let swapped = self.swap(client % CLIENTS, key, expected, value.clone()).await?;
            Result::<_>::Ok(swapped.map(|version| Cell { value, version }))
        };
        let mut winners = Vec::new();
        for outcome in join_all((0..2 * CLIENTS).map(swap)).await {
            match outcome {
                // A swap may fail transiently, for example when the store resolves a deadlock by aborting it.
                Err(error) if error.is_retryable() => {}
                outcome => winners.extend(outcome?),
            }
        }
        require(
            winners.len() <= 1,
            "among concurrent swaps from the same version, only one may succeed: compare and write in one atomic step",
        )?;
        let winner = winners
            .pop()
            .ok_or_else(|| broken("one of several concurrent swaps from the same version must succeed"))?;
        self.all_see(key, &winner).await?;
        Ok(winner.version)
    }

    async fn long_listing(&self) -> Result<()> {
        let before = self.list().await?.len();
        for number in 0..MANY {
            self.swap(0, &self.key(&number.to_string()), None, unique()).await?;
        }
        require(
            self.list().await?.len() == before + MANY,
            "`list` must return each key once, from all its pages",
        )
    }

    /// Deletes all keys of the test and checks that they are gone. One of the keys was never written.
    async fn deletions(&self) -> Result<()> {
        let keys = self.keys.lock().clone();
        for key in &keys {
            within(self.limit, self.clients[0].delete(key)).await?;
        }
        if let Some(key) = keys.first() {
            require(self.get(1, key).await?.is_none(), "`get` must return None after `delete`")?;
        }
        require(self.list().await?.is_empty(), "`list` must not return a key after `delete`")
    }

    /// Makes a swap that must succeed.
    async fn write(&self, key: &str, expected: Option<&Version>, value: Vec<u8>) -> Result<Cell> {
        let version = self.swap(0, key, expected, value.clone()).await?;
        let version = version.ok_or_else(|| broken("`swap` from the current version must succeed"))?;
        let cell = Cell { value, version };
        self.all_see(key, &cell).await?;
        let is_listed = self.list().await?.contains(&(key.into(), cell.version.clone()));
        require(
            is_listed,
            "`list` must return each key, in full, with the version that `swap` has returned",
        )?;
        Ok(cell)
    }

    async fn all_see(&self, key: &str, cell: &Cell) -> Result<()> {
        let read = try_join_all((0..CLIENTS).map(|client| self.get(client, key))).await?;
        let rule = format!(
            "on every client, `get` must return the version and value of the last `swap` (tested with a value of {} bytes)",
            cell.value.len()
        );
        require(read.iter().all(|read| read.as_ref() == Some(cell)), &rule)
    }

    fn key(&self, name: &str) -> String {
        let key = format!("{}{name}", self.prefix);
        self.keys.lock().push(key.clone());
        key
    }

    async fn get(&self, client: usize, key: &str) -> Result<Option<Cell>> {
        within(self.limit, self.clients[client].get(key)).await
    }

    async fn swap(
        &self,
        client: usize,
        key: &str,
        expected: Option<&Version>,
        value: Vec<u8>,
    ) -> Result<Option<Version>> {
        within(self.limit, self.clients[client].swap(key, expected, value)).await
    }

    async fn list(&self) -> Result<Vec<(String, Version)>> {
        let all = within(self.limit, self.clients[1].list()).await?;
        Ok(all.into_iter().filter(|(key, _)| key.starts_with(&self.prefix)).collect())
    }
}

fn unique() -> Vec<u8> {
    random().to_string().into_bytes()
}

fn require(holds: bool, rule: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(broken(rule)) }
}

fn broken(rule: &str) -> election_core::Error {
    error(ErrorKind::InvalidConfig, format!("the store breaks its contract: {rule}"))
}
