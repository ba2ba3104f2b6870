//! Runs the console blocks of README and docs/api.md.

use e2e_tests::{Pair, workspace};
use test_support::{eventually, isolated_command};

use crate::support::WAIT_TIMEOUT;

/// Ids and times differ each time; everything else is as README shows it.
fn without_ids_and_times(text: &str) -> String {
    let is_part = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | ':' | '.');
    let shape = |word: &str| match word {
        id if id.len() == 36 && id.matches('-').count() == 4 => "<id>".to_owned(),
        time if time.ends_with('Z') && time.contains('T') && time.matches(':').count() == 2 => {
            "<time>".to_owned()
        }
        other => other.to_owned(),
    };
    let words = text.trim().split_inclusive(|c| !is_part(c));
    words
        .map(|word| {
            let end = word.trim_end_matches(|c| !is_part(c)).len();
            shape(&word[..end]) + &word[end..]
        })
        .collect()
}

/// The commands of README's console blocks, each with the output that README shows.
fn walk_through(readme: &str) -> Vec<(String, String)> {
    let mut steps: Vec<(String, String)> = Vec::new();
    let mut is_console = false;
    for line in readme.lines() {
        match line {
            "```console" => is_console = true,
            "```" => is_console = false,
            _ if !is_console => {}
            line => match (line.strip_prefix("$ "), steps.last_mut()) {
                (Some(command), _) => steps.push((command.to_owned(), String::new())),
                (None, Some((_, output))) => *output += line,
                (None, None) => panic!("a console block begins with a command: {line}"),
            },
        }
    }
    steps
}

#[tokio::test]
async fn the_readme_walk_through_works_as_written() {
    let readme = ["README.md", "docs/api.md"]
        .map(|page| std::fs::read_to_string(workspace().join(page)).unwrap())
        .concat();
    let pair = Pair::start().await;
    let local = |text: &str| {
        let orders = pair.orders[0].url("").replace("http://", "");
        let payments = pair.payments[0].url("").replace("http://", "");
        text.replace("127.0.0.1:8080", &orders)
            .replace("127.0.0.1:8081", &payments)
    };
    let steps = walk_through(&readme);
    assert!(steps.len() > 8, "README has a walk-through");
    let mut variables = String::new();
    for (command, expected) in steps {
        if expected.is_empty() {
            variables += &format!("{}\n", local(&command));
            continue;
        }
        let script = format!("{variables}{}", local(&command));
        let run = async || {
            let output = isolated_command("sh")
                .arg("-c")
                .arg(&script)
                .output()
                .expect("there is a shell");
            let shown = without_ids_and_times(&String::from_utf8_lossy(&output.stdout));
            (shown == without_ids_and_times(&expected)).ok_or(shown)
        };
        // What a read shows may take a moment; a write is done once.
        if command.contains(" -d ") || command.contains(" -X ") {
            run()
                .await
                .unwrap_or_else(|shown| panic!("{command}\nshows {shown}"));
        } else {
            eventually(WAIT_TIMEOUT, &command, run).await;
        }
    }
}
