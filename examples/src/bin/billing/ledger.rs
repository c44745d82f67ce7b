//! The bank's records in the PostgreSQL database that also elects the leader.

use election::FencingToken;
use election::postgres::Config;
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::{Client, NoTls};

pub(crate) struct Ledger {
    client: Client,
    /// The schema of the election.
    schema: String,
}

impl Ledger {
    /// Connects without TLS. The table is temporary, so that the demo leaves no charges behind.
    pub(crate) async fn connect(url: &str) -> anyhow::Result<Self> {
        let Config { schema, .. } = url.parse()?;
        // Strip the URL's parameters, which are meant for the election library.
        let mut connection: tokio_postgres::Config =
            url.split_once('?').map_or(url, |(start, _)| start).parse()?;
        let (client, driver) =
            connection.target_session_attrs(TargetSessionAttrs::ReadWrite).connect(NoTls).await?;
        tokio::spawn(driver);
        client.batch_execute("CREATE TEMPORARY TABLE charges (invoice bigint)").await?;
        Ok(Self { client, schema })
    }

    /// Records a charge of `invoice`, if it is `Some`. Fails unless the leadership with `token` lasts until the
    /// commit.
    pub(crate) async fn record(&mut self, token: FencingToken, invoice: Option<usize>) -> anyhow::Result<()> {
        let transaction = self.client.transaction().await?;
        // The SQL function `fence` fails unless `token` is the current leader's. It also locks the leader's row,
        // so that no successor is elected before the commit. The bank therefore need not store tokens. A process
        // that holds the leadership itself, and not just a token, would call `RecordFence::lock` instead.
        transaction.batch_execute(&format!("SELECT \"{}\".fence('billing', {token})", self.schema)).await?;
        if let Some(invoice) = invoice {
            transaction.execute("INSERT INTO charges VALUES ($1)", &[&i64::try_from(invoice)?]).await?;
        }
        Ok(transaction.commit().await?)
    }
}
