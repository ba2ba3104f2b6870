//! Generates docs/settings.md from `--help`.

use std::collections::HashSet;

use test_support::{TEMPLATE, assert_contains, program, workspace};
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
            .arg("--help")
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

#[tokio::test]
async fn the_short_help_has_about_a_dozen_settings() -> anyhow::Result<()> {
    for name in ["order-service", "payment-service", "outbox-relay"] {
        let help = Command::new(program(name).await?)
            .arg("-h")
            .output()
            .await?;
        let help = String::from_utf8(help.stdout)?;
        assert!(help.matches("[env: ").count() <= 12, "{help}");
        assert_contains(&help, &["DATABASE_URL", "'--help'"]);
    }
    Ok(())
}

/// Parses the lines `flag <VALUE>`, the text, a list of values if any, and `[env: FLAG=]`.
fn list_item(help: &str) -> Option<(&str, String)> {
    let (usage, rest) = help.split_once('\n')?;
    let flag = usage.split(' ').next()?;
    let text = rest.lines().next()?.trim().trim_end_matches('.');
    let (variable, _) = rest.split_once("[env: ")?.1.split_once(['=', ']'])?;
    let lines = || rest.lines().map(str::trim);
    let default = lines().filter(|line| line.starts_with("[default: "));
    let mut details = String::from_iter(default.map(|line| format!(" {line}")));
    let values = lines().filter_map(|line| Some(line.strip_prefix("- ")?.split_once(':')?.0));
    if let values @ [_, ..] = &Vec::from_iter(values)[..] {
        details += &format!(" [{}]", values.join(", "));
    }
    // The payments' audit says in its help that its flag is shorter.
    let long = if flag == "since" { "audit-since" } else { flag };
    assert_eq!(variable, long.replace('-', "_").to_uppercase());
    // Each program has its own ports.
    let details = if flag.ends_with("-addr") {
        ""
    } else {
        &details
    };
    Some((flag, format!("- `{variable}`: {text}{details}\n")))
}
