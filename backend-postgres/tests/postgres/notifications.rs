//! Which changes send a notification, and how elections behave when the server cannot send notifications.

use std::future::poll_fn;

use anyhow::{Context, Result, ensure};
use election_core::LeaderEvent;
use futures::TryStreamExt;
use testkit::postgres::Postgres;
use testkit::within;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio_postgres::{AsyncMessage, Client, NoTls};

use crate::support::{
    Campaign, HANG, LONG, UNPOLLED, client, connect, connect_two, lead, lead_and_queue, make_fail, shows,
};

/// An independent client that listens on the schema's notification channel.
pub(crate) struct Listener {
    client: Client,
    payloads: UnboundedReceiver<String>,
}

impl Listener {
    pub(crate) async fn start(postgres: &Postgres) -> Result<Self> {
        let (client, mut connection) = tokio_postgres::connect(&postgres.url(), NoTls).await?;
        let (sender, payloads) = unbounded_channel();
        tokio::spawn(async move {
            while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await {
                if let AsyncMessage::Notification(notification) = message {
                    sender.send(notification.payload().to_owned()).ok();
                }
            }
        });
        client.batch_execute("LISTEN election").await?;
        Ok(Self { client, payloads })
    }

    /// Returns the payloads received since the last call.
    pub(crate) async fn heard(&mut self) -> Result<Vec<String>> {
        self.client.batch_execute("NOTIFY election, 'end'").await?;
        let mut heard = Vec::new();
        loop {
            match self.payloads.recv().await.context("the connection has ended")? {
                payload if payload == "end" => return Ok(heard),
                payload => heard.push(payload),
            }
        }
    }
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn only_a_row_that_a_process_listens_for_is_announced() -> Result<()> {
    let postgres = Postgres::start().await?;
    let servers = postgres.endpoints();
    let (first, second) = connect_two(&servers, UNPOLLED).await?;
    let deaf = connect(&servers, &format!("{LONG}&listen=no")).await?;
    let mut events = second.elector("observed")?.observe();
    ensure!(events.try_next().await? == Some(LeaderEvent::Vacant));
    let sessions = "SELECT count(*) FROM election.sessions WHERE observes = '{observed}' OR NOT listens";
    shows(&postgres, sessions, "2").await?;
    let mut listener = Listener::start(&postgres).await?;

    let (leader, waiting) = lead_and_queue(&first, &deaf).await?;
    leader.resign().await?;
    let leader = waiting.wins().await?;
    let waiting = Campaign::queued(&second, "e").await?;
    let heard = listener.heard().await?;
    ensure!(heard.is_empty(), "{heard:?}");

    let token = leader.token();
    leader.resign().await?;
    let _successor = waiting.wins().await?;
    let _observed = lead(&first, "observed").await?;
    let event = within("the leader", HANG, events.try_next()).await??;
    ensure!(matches!(event, Some(LeaderEvent::Elected(_))), "{event:?}");
    let heard = listener.heard().await?;
    ensure!(heard == [format!("e {token}"), "observed 0".to_owned()], "{heard:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_resignation_is_announced_to_a_join_that_has_not_committed_yet() -> Result<()> {
    let postgres = Postgres::start().await?;
    let leader = lead(&connect(&postgres.endpoints(), UNPOLLED).await?, "e").await?;
    postgres.sql(0, "SELECT election.open_session(5, 7, 0, 60000)").await?;
    let mut listener = Listener::start(&postgres).await?;
    let rival = client(&postgres.url()).await?;
    rival.batch_execute("BEGIN; SELECT election.join_queue(7, 1, 0, 'e', 'rival', '', '')").await?;
    let token = leader.token();
    leader.resign().await?;
    let heard = listener.heard().await?;
    ensure!(heard == [format!("e {token}")], "{heard:?}");
    Ok(())
}

/// This failure was reported in mozilla/tls-observatory#109 and que-rb/que#229. The real notification queue
/// holds 8 GB, so the test only simulates a full queue.
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn elections_go_on_while_the_queue_of_notifications_is_full() -> Result<()> {
    let postgres = Postgres::start().await?;
    let message = "too many notifications in the NOTIFY queue";
    make_fail(&postgres, "pg_notify(text, text) RETURNS void", "54000", message).await?;
    let usage = "pg_catalog.pg_notification_queue_usage()";
    let full = format!("CREATE FUNCTION {usage} RETURNS float8 LANGUAGE sql AS 'SELECT 1.0'");
    postgres.sql(0, &format!("ALTER FUNCTION {usage} RENAME TO real_usage; {full}")).await?;
    let servers = postgres.endpoints();
    let (first, second) = connect_two(&servers, LONG).await?;
    let (leader, waiting) = lead_and_queue(&first, &second).await?;
    first.close().await?;
    waiting.succeeds(&leader).await.map(drop)
}
