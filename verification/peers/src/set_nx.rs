//! A candidate that uses `SET NX PX` on one Redis server, as described in Redis's documentation of
//! distributed locks.
//!
//! The key has a random value, and scripts extend or delete the key only if it still has that value. The
//! leader stops leading when the lock's validity time has passed.

use std::time::Duration;

use anyhow::Result;
use redis::{AsyncConnectionConfig, Client, RedisResult, cmd};
use tokio::time::sleep;

use crate::candidate::{Candidate, now};

const EXTEND: &str =
    "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('PEXPIRE', KEYS[1], ARGV[2]) or 0";
const DELETE: &str = "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('DEL', KEYS[1]) or 0";

pub async fn run(candidate: &Candidate, url: &str, key: &str, ttl: Duration) -> Result<()> {
    let client = Client::open(url)?;
    let config = AsyncConnectionConfig::new().set_response_timeout(Some(ttl / 3));
    let mut connection = client.get_multiplexed_async_connection_with_config(&config).await?;
    let ttl_ms = u64::try_from(ttl.as_millis())?;
    let (mut value, mut holds) = (String::new(), false);

    let campaign = async {
        loop {
            // The validity time counts from before the request, less a hundredth for the drift of the clocks.
            let valid_until = now() + ttl - ttl / 100;
            let answer: RedisResult<bool> = if holds {
                cmd("EVAL").arg((EXTEND, 1, key, &value, ttl_ms)).query_async(&mut connection).await
            } else {
                value = format!("{}-{:032x}", candidate.identity, rand::random::<u128>());
                cmd("SET").arg((key, &value, "NX", "PX", ttl_ms)).query_async(&mut connection).await
            };
            let mut pause = (ttl / 20).mul_f64(rand::random());
            match answer {
                Ok(true) => {
                    (holds, pause) = (true, ttl / 3);
                    candidate.lead_until(valid_until);
                }
                Ok(false) => {
                    holds = false;
                    candidate.set_leading(false);
                }
                // A leader goes on for the rest of its validity time.
                Err(error) => {
                    eprintln!("{error}");
                    if let Ok(new) = client.get_multiplexed_async_connection_with_config(&config).await {
                        connection = new;
                    }
                }
            }
            sleep(pause).await;
        }
    };
    candidate.run(campaign).await?;
    cmd("EVAL").arg((DELETE, 1, key, &value)).exec_async(&mut connection).await?;
    Ok(())
}
