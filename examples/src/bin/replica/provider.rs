//! The client of the payment provider.

use std::time::Duration;

use anyhow::Result;
use reqwest::{Client, StatusCode, Url};
use serde::Deserialize;
use serde_json::json;

use super::database::Invoice;

/// How long a request may be repeated. The provider forgets a key after 24 hours, and would then charge again.
pub(crate) const RETRY_SECONDS: i64 = 23 * 3600;

#[derive(Deserialize)]
pub(crate) struct Charge {
    pub(crate) id: String,
}

pub(crate) struct Provider {
    client: Client,
    charges: Url,
}

impl Provider {
    pub(crate) fn new(url: &str) -> Result<Self> {
        let client = Client::builder().timeout(Duration::from_secs(10)).build()?;
        Ok(Self { client, charges: format!("{url}/charges").parse()? })
    }

    /// Charges the invoice, or returns `None` if the card is declined.
    ///
    /// After an error, the customer may or may not have been charged. Repeating the call is safe for
    /// [`RETRY_SECONDS`] after the first attempt.
    pub(crate) async fn charge(&self, invoice: &Invoice) -> Result<Option<Charge>> {
        // Every attempt of every leader must send the same key, so it depends only on the invoice.
        let key = format!("invoice-{}", invoice.id);
        let body = json!({ "reference": key, "cents": invoice.cents });
        let request = self.client.post(self.charges.clone()).header("Idempotency-Key", key).json(&body);
        let response = request.send().await?;
        if response.status() == StatusCode::PAYMENT_REQUIRED {
            return Ok(None);
        }
        Ok(Some(response.error_for_status()?.json().await?))
    }
}
