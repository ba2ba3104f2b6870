//! The parser of the AsyncAPI project reads every document.

use std::process::{Output, Stdio};

use test_support::{stack_folder, workspace};
use tokio::process::Command;

const PARSER: &str = "@asyncapi/parser@3.6.6";

#[tokio::test]
#[ignore = "needs Node.js"]
async fn every_document_and_its_examples_are_valid() {
    let folder = stack_folder().unwrap().join("asyncapi-parser");
    std::fs::create_dir_all(&folder).unwrap();
    let mut npm = Command::new("npm");
    npm.args(["install", PARSER, "--prefix=.", "--ignore-scripts", "--no-audit", "--no-fund"]);
    let installed = npm.current_dir(&folder).stdin(Stdio::null()).output().await.expect("install the package `npm`");
    assert_success(&installed);

    let files = workspace().join("docs/contracts").read_dir().unwrap().map(|file| file.unwrap().path());
    let documents: Vec<_> = files.filter(|file| file.to_string_lossy().ends_with(".asyncapi.json")).collect();
    assert!(!documents.is_empty());
    let mut node = Command::new("node");
    node.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/docs/asyncapi.js")).args(&documents);
    node.env("NODE_PATH", folder.join("node_modules")).stdin(Stdio::null());
    assert_success(&node.output().await.unwrap());
}

fn assert_success(output: &Output) {
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
}
