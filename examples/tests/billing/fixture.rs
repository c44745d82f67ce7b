//! [`Fixture`]: the database and the provider that surround the program under test.

use std::time::Duration;

use anyhow::{Context, Result};
use election::Coordinator;
use election_conformance::assert_safe;
use examples::process::Process;
use examples::provider::{Options, Provider, Request};
use tempfile::TempDir;
use testkit::ports::Port;
use testkit::postgres::Postgres;
use testkit::{READY_WITHIN, until, within};
use tokio::process::Command;
use tokio::sync::mpsc::UnboundedReceiver;

pub(crate) const REPLICA: &str = env!("CARGO_BIN_EXE_replica");
pub(crate) const RECEIPTS: &str = env!("CARGO_BIN_EXE_receipts");

pub(crate) const NO_INVOICE_IS_OPEN: &str = "count(*) = 0 FROM invoices WHERE status = 'open'";

/// The pages whose SQL creates the tables.
const PAGES: [&str; 2] =
    [include_str!("../../../docs/guide/payments.md"), include_str!("../../../docs/guide/scheduled-job.md")];

pub(crate) struct Fixture {
    pub(crate) postgres: Postgres,
    pub(crate) provider: Provider,
    pub(crate) directory: TempDir,
}

impl Fixture {
    /// Starts PostgreSQL, and a payment provider with the given `latency`.
    pub(crate) async fn start(latency: Duration) -> Result<Self> {
        let postgres = Postgres::start().await?;
        for block in PAGES.iter().flat_map(|page| page.split("```sql").skip(1)) {
            postgres.sql(0, block.split("```").next().unwrap_or_default()).await?;
        }
        let provider = Provider::start("127.0.0.1:0", Options { latency, honours_keys: true }).await?;
        Ok(Self { postgres, provider, directory: tempfile::tempdir()? })
    }

    /// Starts a single-member Raft group in this process, and returns it with the URL for its clients.
    pub(crate) async fn raft_group(&self) -> Result<(Coordinator, String)> {
        let url = format!("raft://{}?profile=fast&ttl=1s", Port::lease()?.address());
        let member = format!("{url}&node=1&data={}/raft", self.directory.path().display());
        Ok((election::connect(&member).await?, url))
    }

    /// Returns a command with the settings that the guide lists.
    pub(crate) fn command(&self, program: &str, name: &str, election_url: &str) -> Command {
        let mut command = Command::new(program);
        command
            .env("REPLICA_NAME", name)
            .env("ELECTION_URL", election_url)
            .env("DATABASE_URL", self.postgres.url())
            .env("PROVIDER_URL", self.provider.url(name))
            .env("STATUS_ADDRESS", "127.0.0.1:0")
            .env("SCHEDULE", "@every 2s");
        command
    }

    /// Starts a process for each URL. Its name is its index.
    pub(crate) fn start_all(&self, program: &str, election_urls: &[String]) -> Result<Vec<Process>> {
        let start = |(index, url): (usize, &String)| {
            let name = index.to_string();
            Process::start(&name, self.command(program, &name, url), self.directory.path())
        };
        election_urls.iter().enumerate().map(start).collect()
    }

    pub(crate) async fn sql(&self, statements: &str) -> Result<String> {
        Ok(self.postgres.sql(0, statements).await?.trim().to_owned())
    }

    /// Waits until the SQL expression `condition` is true.
    pub(crate) async fn until(&self, condition: &str) -> Result<()> {
        let select = format!("SELECT {condition}");
        until(condition, READY_WITHIN, || async { Ok((self.sql(&select).await? == "t").then_some(())) }).await
    }

    /// Adds `count` open invoices, and as many pending receipts.
    pub(crate) async fn add_work(&self, count: usize) -> Result<()> {
        let ids = format!("generate_series(1, {count}) + (SELECT count(*) FROM invoices)");
        let receipts = format!("INSERT INTO receipts SELECT {ids}, 'customer@example.com'");
        self.sql(&format!("{receipts}; INSERT INTO invoices SELECT {ids}, 1000")).await.map(drop)
    }

    /// Waits until no invoice is open, and checks that each was charged once and recorded once.
    pub(crate) async fn audit_invoices(&self) -> Result<()> {
        self.until(NO_INVOICE_IS_OPEN).await?;
        let counts = self.provider.counts();
        assert_safe!(counts.values().all(|count| *count == 1), "charged twice: {counts:?}");
        let totals =
            "SELECT (SELECT count(*) FROM invoices), count(*), count(DISTINCT invoice) FROM payments";
        let totals = self.sql(totals).await?;
        assert_safe!(totals == format!("{0}|{0}|{0}", counts.len()), "{totals}, but {counts:?}");
        Ok(())
    }

    /// Waits until no receipt is pending. Checks that none was sent twice, and that each was either sent or
    /// reported by one of `processes`. Returns the reported receipts.
    pub(crate) async fn audit_receipts(&self, processes: &[Process]) -> Result<Vec<String>> {
        self.until("count(*) = 0 FROM receipts WHERE status = 'pending'").await?;
        // The last receipt may still be in progress.
        let unknown = until("each receipt to be sent or reported", READY_WITHIN, || async {
            let logs = processes.iter().map(Process::log).collect::<Result<String>>()?;
            let unknown = self.sql("SELECT id FROM receipts WHERE status = 'sending' ORDER BY id").await?;
            let is_reported = |id| logs.contains(&format!("may or may not have been sent receipt={id}\n"));
            Ok(unknown.lines().all(is_reported).then_some(unknown.clone()))
        })
        .await?;
        let counts = self.provider.counts();
        assert_safe!(counts.values().all(|count| *count == 1), "sent twice: {counts:?}");
        for id in self.sql("SELECT id FROM receipts WHERE status = 'sent'").await?.lines() {
            assert_safe!(counts.contains_key(&format!("receipt-{id}")), "{id} was not sent");
        }
        Ok(unknown.lines().map(|id| format!("receipt-{id}")).collect())
    }
}

/// Returns the next request that `is_wanted` accepts, with the index of the process that sent it. The provider
/// answers the requests before it.
pub(crate) async fn next_request(
    requests: &mut UnboundedReceiver<Request>,
    mut is_wanted: impl FnMut(usize) -> bool,
) -> Result<(usize, Request)> {
    let next = async {
        loop {
            let request = requests.recv().await.context("the provider has stopped")?;
            let sender = request.client.parse()?;
            if is_wanted(sender) {
                return Ok((sender, request));
            }
        }
    };
    within("a request to the provider", READY_WITHIN, next).await?
}
