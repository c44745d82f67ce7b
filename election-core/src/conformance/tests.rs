use std::fs;
use std::path::Path;

/// A law that is missing from the list would never run.
#[test]
fn every_law_is_listed() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/conformance");
    let list = fs::read_to_string(folder.join("suite.rs")).unwrap();
    let listed = |law: &str| list.lines().any(|line| line.trim() == law);
    let mut laws = 0;
    for file in fs::read_dir(folder).unwrap() {
        for line in fs::read_to_string(file.unwrap().path()).unwrap().lines() {
            let law = line.strip_prefix("pub async fn ").and_then(|rest| rest.split_once('('));
            if let Some((law, _)) = law {
                assert!(listed(law), "the law {law} is not listed in suite.rs");
                laws += 1;
            }
        }
    }
    assert!(laws > 50, "only {laws} laws were found");
}
