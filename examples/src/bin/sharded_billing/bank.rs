//! The bank: charges invoices, and has a fence for each shard. It does not deduplicate charges.
//!
//! A request is a line over TCP, with a fencing token, `charge` or `paid`, the customer and the month. The response is
//! whether the invoice had been paid before, or why the request was refused.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, bail};
use election::FencingToken;
use election::fencing::MemoryFence;
use election::shards::ShardGroup;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::{TcpListener, TcpStream};

#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Invoice {
    pub(crate) customer: String,
    pub(crate) month: u32,
}

pub(crate) struct Request {
    token: FencingToken,
    is_charge: bool,
    pub(crate) invoice: Invoice,
}

#[derive(Clone)]
pub(crate) struct Bank {
    group: ShardGroup,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub(crate) struct State {
    /// How often each invoice was charged.
    pub(crate) charges: HashMap<Invoice, usize>,
    /// The keys are the shards whose charges are delayed, to simulate a slow network. A value holds the shard's
    /// delayed charge, once the worker has sent it.
    pub(crate) delayed: BTreeMap<u32, Option<Request>>,
    fence: Option<MemoryFence>,
}

impl Bank {
    /// Creates the bank. Without a fence, the bank ignores tokens.
    pub(crate) fn new(group: ShardGroup, has_fence: bool) -> Self {
        let state = State { fence: has_fence.then(MemoryFence::default), ..State::default() };
        Self { group, state: Arc::new(Mutex::new(state)) }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Executes a request, and returns whether the invoice had been paid before. Fails if the request is from
    /// a former owner of the shard.
    pub(crate) fn execute(&self, request: Request) -> Result<bool> {
        let shard = self.group.elector(self.group.shard_of(&request.invoice.customer))?;
        let mut state = self.state();
        // Check the token on reads too. Once the new owner has found an invoice unpaid, the fence then
        // rejects a former owner's late charge of that invoice.
        if let Some(fence) = &mut state.fence {
            fence.check_token(shard.election(), request.token)?;
        }
        let was_paid = state.charges.contains_key(&request.invoice);
        if request.is_charge {
            *state.charges.entry(request.invoice).or_default() += 1;
        }
        Ok(was_paid)
    }

    /// Accepts connections forever.
    pub(crate) async fn serve(self, listener: TcpListener) {
        while let Ok((connection, _)) = listener.accept().await {
            tokio::spawn(self.clone().converse(connection));
        }
    }

    async fn converse(self, connection: TcpStream) -> Result<()> {
        let mut lines = BufReader::new(connection).lines();
        while let Some(line) = lines.next_line().await? {
            let [token, action, customer, month] = line.split(' ').collect::<Vec<_>>()[..] else {
                bail!("{line:?} is not a request")
            };
            let invoice = Invoice { customer: customer.to_owned(), month: month.parse()? };
            let request = Request { token: token.parse()?, is_charge: action == "charge", invoice };
            if request.is_charge
                && let Some(delayed) = self.state().delayed.get_mut(&self.group.shard_of(customer))
            {
                *delayed = Some(request);
                continue;
            }
            let response = self
                .execute(request)
                .map_or_else(|error| format!("refused: {error}\n"), |paid| format!("{paid}\n"));
            lines.get_mut().write_all(response.as_bytes()).await?;
        }
        Ok(())
    }
}

/// A connection to the bank.
pub(crate) struct Client(Lines<BufReader<TcpStream>>);

impl Client {
    pub(crate) async fn connect(address: &str) -> Result<Self> {
        Ok(Self(BufReader::new(TcpStream::connect(address).await?).lines()))
    }

    pub(crate) async fn is_paid(&mut self, token: FencingToken, invoice: &Invoice) -> Result<bool> {
        self.ask(token, "paid", invoice).await
    }

    pub(crate) async fn charge(&mut self, token: FencingToken, invoice: &Invoice) -> Result<()> {
        self.ask(token, "charge", invoice).await.map(drop)
    }

    async fn ask(&mut self, token: FencingToken, action: &str, invoice: &Invoice) -> Result<bool> {
        let Invoice { customer, month } = invoice;
        self.0.get_mut().write_all(format!("{token} {action} {customer} {month}\n").as_bytes()).await?;
        let response = self.0.next_line().await?.context("the bank has closed the connection")?;
        response.parse().ok().context(response)
    }
}
