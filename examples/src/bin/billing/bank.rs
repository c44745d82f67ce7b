//! The bank: charges invoices, and rejects requests from former leaders.
//!
//! The protocol is line-based, over TCP. A request has the worker's name, its fencing token, `charge` or `find`,
//! and the number of an invoice. Each response is one line.

use std::time::Duration;

use anyhow::{Context, bail};
use election::fencing::MemoryFence;
use election::{ElectionName, FencingToken};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};

/// How long a charge takes.
const CHARGE: Duration = Duration::from_millis(8);

pub(crate) struct Bank {
    /// How often each invoice was charged. Only the fence prevents a second charge.
    charges: Vec<u32>,
    fence: Fencing,
}

enum Fencing {
    Off,
    /// Rejects any token lower than the highest token seen so far.
    Tokens(MemoryFence),
    /// Commits each charge in a transaction that locks the leader's row.
    #[cfg(feature = "postgres")]
    RowLock(crate::ledger::Ledger),
}

/// A worker's request, with the channel for its response.
pub(crate) struct Request {
    pub(crate) worker: String,
    pub(crate) token: FencingToken,
    pub(crate) action: Action,
    answer: oneshot::Sender<String>,
}

#[derive(Clone, Copy)]
pub(crate) enum Action {
    Charge(usize),
    /// Asks for the first unpaid invoice, starting at this number and wrapping around at the end.
    Find(usize),
}

impl Request {
    /// Returns the invoice to charge, or `None` if the request is only a query.
    pub(crate) fn invoice(&self) -> Option<usize> {
        match self.action {
            Action::Charge(invoice) => Some(invoice),
            Action::Find(_) => None,
        }
    }
}

impl Bank {
    /// Creates invoices `0..invoices`. Without a fence, the bank ignores tokens.
    pub(crate) async fn new(invoices: usize, url: Option<&str>, fence: bool) -> anyhow::Result<Self> {
        let fence = match url {
            _ if !fence => Fencing::Off,
            #[cfg(feature = "postgres")]
            Some(url) if url.starts_with("postgres") => {
                Fencing::RowLock(crate::ledger::Ledger::connect(url).await?)
            }
            _ => Fencing::Tokens(MemoryFence::default()),
        };
        Ok(Self { charges: vec![0; invoices], fence })
    }

    /// Executes a request and sends the response.
    ///
    /// # Errors
    /// If the request comes from a former leader. The worker receives the error too.
    pub(crate) async fn serve(&mut self, request: Request) -> anyhow::Result<()> {
        let checked = match &mut self.fence {
            // Check the token on reads too. The fence then knows the new token, and rejects a former leader's
            // late charge of the invoice that this read returns.
            Fencing::Tokens(fence) => {
                fence.check_token(&ElectionName::new("billing")?, request.token).map_err(anyhow::Error::from)
            }
            #[cfg(feature = "postgres")]
            Fencing::RowLock(ledger) => ledger.record(request.token, request.invoice()).await,
            Fencing::Off => Ok(()),
        };
        let answer = match (&checked, request.action) {
            (Err(error), _) => format!("refused: {error}"),
            (Ok(()), Action::Charge(invoice)) => {
                self.charges[invoice] += 1;
                "charged".into()
            }
            (Ok(()), Action::Find(from)) => {
                let all = 0..self.charges.len();
                let unpaid = all.clone().skip(from).chain(all).find(|invoice| self.charges[*invoice] == 0);
                unpaid.map_or("none".into(), |invoice| invoice.to_string())
            }
        };
        // The worker may be gone.
        request.answer.send(answer).ok();
        checked
    }

    /// Returns how often an invoice was charged.
    pub(crate) fn charges(&self, invoice: usize) -> u32 {
        self.charges[invoice]
    }

    /// Returns how many invoices were charged more than `times` times.
    pub(crate) fn charged_over(&self, times: u32) -> usize {
        self.charges.iter().filter(|charges| **charges > times).count()
    }
}

/// Listens on a free port. Returns the address and the incoming requests.
pub(crate) async fn listen() -> anyhow::Result<(String, mpsc::UnboundedReceiver<Request>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let (sender, requests) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            // The task fails when the worker exits, which is expected.
            tokio::spawn(receive(BufReader::new(connection), sender.clone()));
        }
    });
    Ok((address, requests))
}

async fn receive(
    mut connection: BufReader<TcpStream>,
    requests: mpsc::UnboundedSender<Request>,
) -> anyhow::Result<()> {
    loop {
        let line = read_line(&mut connection).await?;
        let [worker, token, action, invoice] = line.split(' ').collect::<Vec<_>>()[..] else {
            bail!("{line:?}")
        };
        let worker = worker.to_owned();
        let token = FencingToken::new(token.parse()?);
        let action = if action == "charge" {
            tokio::time::sleep(CHARGE).await;
            Action::Charge(invoice.parse()?)
        } else {
            Action::Find(invoice.parse()?)
        };
        let (answer, answered) = oneshot::channel();
        requests.send(Request { worker, token, action, answer })?;
        connection.write_all(format!("{}\n", answered.await?).as_bytes()).await?;
    }
}

async fn read_line(connection: &mut BufReader<TcpStream>) -> anyhow::Result<String> {
    let mut line = String::new();
    connection.read_line(&mut line).await?;
    Ok(line.strip_suffix('\n').context("the connection was closed")?.to_owned())
}

/// A worker's connection to the bank.
pub(crate) struct Client {
    worker: String,
    connection: BufReader<TcpStream>,
}

impl Client {
    pub(crate) async fn connect(worker: String, address: &str) -> anyhow::Result<Self> {
        Ok(Self { worker, connection: BufReader::new(TcpStream::connect(address).await?) })
    }

    /// Returns the first unpaid invoice, starting at `from` and wrapping around at the end.
    pub(crate) async fn unpaid(&mut self, token: FencingToken, from: usize) -> anyhow::Result<Option<usize>> {
        let answer = self.ask(token, &format!("find {from}")).await?;
        Ok(if answer == "none" { None } else { Some(answer.parse()?) })
    }

    pub(crate) async fn charge(&mut self, token: FencingToken, invoice: usize) -> anyhow::Result<()> {
        self.ask(token, &format!("charge {invoice}")).await.map(drop)
    }

    async fn ask(&mut self, token: FencingToken, what: &str) -> anyhow::Result<String> {
        let request = format!("{} {token} {what}\n", self.worker);
        self.connection.write_all(request.as_bytes()).await?;
        let answer = read_line(&mut self.connection).await?;
        if answer.starts_with("refused") { bail!("{answer}") } else { Ok(answer) }
    }
}
