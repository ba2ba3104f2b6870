//! Generates docs/settings.md from `--help`.

use std::collections::HashSet;

use test_support::{TEMPLATE, program, workspace};
use tokio::process::Command;

#[tokio::test]
async fn the_reference_lists_every_setting() -> anyhow::Result<()> {
    let path = workspace().join("docs/settings.md");
    let mut page = std::fs::read_to_string(&path)?;
    page.truncate(page.find("\n## ").unwrap_or(page.len()));
    // The template stands for every service, but this setting belongs to its example.
    let mut seen = HashSet::from(["follow-up-url".to_owned()]);
    for (name, arguments) in [
        // A setting is listed under the first program that has it.
        (TEMPLATE, &[][..]),
        ("outbox-relay", &[]),
        ("outboxctl", &["serve"]),
        ("outboxctl", &["audit"]),
        ("order-service", &[]),
        ("payment-service", &[]),
        ("payment-service", &["audit"]),
    ] {
        let mut command = Command::new(program(name).await?);
        let help = command
            .args(arguments)
            .arg("-h")
            .env_clear()
            .env("DATABASE_URL", "hunter2")
            .output()
            .await?;
        let help = String::from_utf8(help.stdout)?;
        assert!(!help.contains("hunter2"), "{help}");
        let title = [&[name], arguments]
            .concat()
            .join(" ")
            .replace(TEMPLATE, "Every service");
        page += &format!("\n## {title}\n\n");
        for (flag, line) in help.split("  --").filter_map(list_item) {
            if seen.insert(flag.to_owned()) {
                page += &line;
            }
        }
    }
    expect_test::expect_file![path].assert_eq(&page);
    Ok(())
}

/// Parses `flag <VALUE> Text [env: FLAG=] [default: 1]`.
fn list_item(help: &str) -> Option<(&str, String)> {
    let (flag, rest) = help.split_once(char::is_whitespace)?;
    let (text, rest) = rest.split_once(" [env: ")?;
    let (variable, details) = rest.lines().next()?.split_once(']')?;
    let variable = variable.trim_end_matches('=');
    // The payments' audit says in its help that its flag is shorter.
    let long = if flag == "since" { "audit-since" } else { flag };
    assert_eq!(variable, long.replace('-', "_").to_uppercase());
    // Each program has its own ports.
    let details = if flag.ends_with("-addr") { "" } else { details };
    Some((
        flag,
        format!(
            "- `{variable}`: {}{}\n",
            text.rsplit('>').next()?.trim(),
            details.replace("possible values: ", "")
        ),
    ))
}
