//! Tests with gateways and credential services between a process and its bucket. Tests on MinIO are in
//! `tests/`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use election_conformance::assert_safe;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, sink};
use tokio::net::TcpListener;

use super::Config;
use super::environment::LastCredential;
use crate::config::Settings;
use crate::{Store, Version};

/// Opens a store behind a gateway that sends this response to every request.
async fn behind(status: &str, content_type: &str, body: &str) -> Box<dyn Store> {
    let length = body.len();
    let answer = format!(
        "HTTP/1.1 {status}\r\nconnection: close\r\netag: W/\"abc\"\r\ncontent-type: {content_type}\r\n\
         content-length: {length}\r\n\r\n{body}"
    );
    let gateway = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config: Config =
        format!("s3://key:secret@bucket?endpoint=http://{}", gateway.local_addr().unwrap()).parse().unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = gateway.accept().await {
            let _ = client.read_u8().await;
            let _ = client.write_all(answer.as_bytes()).await;
            let _ = copy(&mut client, &mut sink()).await;
        }
    });
    (config.into_config().await.unwrap().open)().await.unwrap()
}

#[tokio::test]
async fn a_gateways_page_is_neither_an_absent_cell_nor_a_confirmed_write() {
    for status in ["200 OK", "403 Forbidden", "404 Not Found", "503 Service Unavailable"] {
        let store = behind(status, "text/html", "<html>hunter2</html>").await;
        let error = store.get("k").await.expect_err("SAFETY BROKEN");
        assert!(error.0.is_retryable() && !error.to_string().contains("hunter2"), "{error}");
        // A repeated failure must have the same message, so that the log can rate-limit it.
        assert_eq!(store.get("k").await.unwrap_err().to_string(), error.to_string());
        assert!(store.list().await.is_err() && store.delete("k").await.is_err(), "{status}");
        for expected in [None, Some(&Version::new("v").with_detail("v"))] {
            assert_safe!(!matches!(store.swap("k", expected, vec![1]).await, Ok(Some(_))), "{status}");
        }
    }
}

#[tokio::test]
async fn a_weak_etag_is_the_same_version() {
    let store = behind("200 OK", "application/octet-stream", "value").await;
    assert_eq!(store.get("k").await.unwrap().unwrap().version, Version::new("abc"));
}

#[tokio::test(start_paused = true)]
async fn the_last_credential_serves_while_its_refresh_fails_or_hangs() {
    #[derive(Debug, Default)]
    struct Issuer(AtomicUsize);

    #[async_trait]
    impl CredentialProvider for Issuer {
        type Credential = AwsCredential;

        async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
            match self.0.fetch_add(1, Ordering::SeqCst) {
                1 | 4 => Err(object_store::Error::Generic { store: "STS", source: "down".into() }),
                2 => std::future::pending().await,
                call => Ok(Arc::new(AwsCredential {
                    key_id: call.to_string(),
                    secret_key: String::new(),
                    token: None,
                })),
            }
        }
    }

    let provider = LastCredential::of(Arc::new(Issuer::default()));
    for expected in ["0", "0", "0", "3"] {
        assert_eq!(provider.get_credential().await.unwrap().key_id, expected);
    }
    tokio::time::sleep(std::time::Duration::from_mins(5)).await;
    provider.get_credential().await.expect_err("the last one may have expired");
}

#[tokio::test]
async fn an_expired_token_is_not_retried() {
    let store =
        behind("400 Bad Request", "application/xml", "<Error><Code>ExpiredToken</Code></Error>").await;
    assert_eq!(store.get("k").await.unwrap_err().0.kind(), election_core::ErrorKind::PermissionDenied);
}

#[tokio::test]
async fn a_rejected_write_is_retried_only_if_the_cause_is_transient() {
    for (status, body, is_transient) in [
        ("400 Bad Request", "<Code>InvalidArgument</Code>", false),
        ("501 Not Implemented", "", false),
        ("400 Bad Request", "<Code>RequestTimeout</Code>", true),
        ("503 Service Unavailable", "<Code>SlowDown</Code>", true),
    ] {
        let error = behind(status, "application/xml", body).await.swap("k", None, vec![1]).await.unwrap_err();
        assert_eq!(error.0.is_retryable(), is_transient, "{error}");
    }
}
