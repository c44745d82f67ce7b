use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::timeout;

use super::*;
use crate::error::ErrorExt;

/// Returns credentials that yield the password as text, and reject the password `bad`.
fn password(credential: &Credential) -> Credentials<String> {
    Credentials::new(Some(credential), None, |secrets| {
        let password = secrets.password.as_ref().unwrap();
        if password.bytes() == b"bad" {
            Err(password.invalid("it is bad"))
        } else {
            Ok(password.text()?.into())
        }
    })
}

#[tokio::test]
async fn a_file_is_read_for_each_connection_and_its_last_valid_contents_stay() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("password");
    let credentials = password(&Credential::file(&path));
    let error = credentials.check().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidConfig);
    assert!(error.reason().contains(&format!("{}: cannot be read", path.display())), "{error}");

    std::fs::write(&path, "one \r\n").unwrap();
    let first = credentials.load().await.unwrap();
    assert_eq!(*first, "one ");
    for same_or_invalid in ["one \n", "", "bad"] {
        std::fs::write(&path, same_or_invalid).unwrap();
        assert!(Arc::ptr_eq(&credentials.load().await.unwrap(), &first));
    }
    std::fs::remove_file(&path).unwrap();
    assert!(Arc::ptr_eq(&credentials.load().await.unwrap(), &first));
    std::fs::write(&path, "two").unwrap();
    assert_eq!(*credentials.load().await.unwrap(), "two");
}

#[tokio::test]
async fn a_callback_that_fails_or_panics_is_retryable() {
    let calls = AtomicUsize::new(0);
    let credentials = password(&Credential::callback(move || {
        std::future::ready(match calls.fetch_add(1, Ordering::SeqCst) {
            0 | 2 => Err("the vault is sealed"),
            3 => panic!("a bug in the callback"),
            call => Ok(call.to_string()),
        })
    }));
    credentials.check().await.unwrap();
    for expected in [Err("sealed"), Ok("1"), Err("sealed"), Err("panicked"), Ok("4")] {
        match (credentials.load().await, expected) {
            (Ok(loaded), Ok(expected)) => assert_eq!(*loaded, expected),
            (Err(error), Err(why)) => {
                assert!(error.is_retryable() && error.reason().contains(why), "{error}")
            }
            other => panic!("{other:?}"),
        }
    }
}

/// The runtime has a single thread, so a callback that blocked the runtime would hang the test.
#[tokio::test]
async fn a_callback_that_blocks_stops_no_timer_and_serves_the_next_attempt() {
    let (answer, answers) = std::sync::mpsc::channel::<&str>();
    let answers = Mutex::new(answers);
    let credentials = password(&Credential::callback(move || std::future::ready(answers.lock().recv())));
    for _ in 0..3 {
        timeout(Duration::from_millis(10), credentials.load()).await.unwrap_err();
    }
    answer.send("late").unwrap();
    assert_eq!(*credentials.load().await.unwrap(), "late");
}

#[tokio::test(start_paused = true)]
async fn a_callback_that_hangs_is_called_again() {
    let (release, released) = std::sync::mpsc::channel::<()>();
    let (hanging, hangs) = tokio::sync::oneshot::channel();
    let first_call = Mutex::new(Some((hanging, released)));
    let credentials = password(&Credential::callback(move || {
        let first_call = first_call.lock().take();
        if let Some((hanging, released)) = first_call {
            hanging.send(()).unwrap();
            released.recv().unwrap_err();
        }
        std::future::ready(Ok::<_, &str>("issued"))
    }));
    // Paused time stands still while a blocking task runs.
    let time_passes = async {
        hangs.await.unwrap();
        tokio::time::advance(READ_LIMIT).await;
    };
    let (hung, ()) = tokio::join!(credentials.load(), time_passes);
    assert!(hung.unwrap_err().is_retryable());
    assert_eq!(*credentials.load().await.unwrap(), "issued");
    drop(release);
}

#[tokio::test]
async fn no_secret_is_shown() {
    let secret = Credential::new("hush");
    let tls = TlsOptions::new(secret.clone()).with_identity(secret.clone(), secret.clone());
    let credentials = Credentials::new(Some(&secret), Some(&tls), |secrets| Ok(format!("{secrets:?}")));
    let shown = format!("{secret} {tls:?} {credentials:?} {}", credentials.load().await.unwrap());
    assert!(!shown.contains("hush") && !shown.contains("104, 117"), "{shown}");
}
