//! An application with its own rustls dependency. It connects to a URL, and prints the outcome.

#[tokio::main]
async fn main() {
    tracing_subscriber::fmt::init();
    let url = std::env::args().nth(1).expect("a URL");
    match async { election::connect(&url).await?.candidates("e").await }.await {
        Ok(_) => println!("connected"),
        Err(error) => println!("{error}"),
    }
    assert!(rustls::crypto::CryptoProvider::get_default().is_none(), "a provider was installed");
    // It panics if a second provider is compiled in.
    let _ = rustls::ClientConfig::builder();
}
