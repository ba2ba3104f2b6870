//! The parser of the AsyncAPI project reads every document.

use test_support::{node_with, workspace};

const PARSER: &str = "@asyncapi/parser@3.6.6";

#[tokio::test]
#[ignore = "needs Node.js"]
async fn every_document_and_its_examples_are_valid() {
    let files = workspace()
        .join("docs/contracts")
        .read_dir()
        .unwrap()
        .map(|file| file.unwrap().path());
    let documents: Vec<_> = files
        .filter(|file| file.to_string_lossy().ends_with(".asyncapi.json"))
        .collect();
    assert!(!documents.is_empty());
    let mut node = node_with(PARSER).await.unwrap();
    node.arg(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/docs/asyncapi.js"
    ))
    .args(&documents);
    let output = node.output().await.unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}");
}
