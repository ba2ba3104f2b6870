//! The commands that people paste also work in zsh, which is the shell of macOS.
//!
//! By default, zsh has no comments at its prompt, so `# run it` becomes three more arguments. zsh also
//! refuses a command with a pattern that matches no file, such as an unquoted URL with `?`.

use crate::page::blocks;
use crate::tree::{self, File};

/// Returns true if `commands` have a comment or a pattern outside quotes.
fn fails_in_zsh(commands: &str) -> bool {
    let mut open_quote = None;
    let mut previous = '\n';
    for character in commands.chars() {
        match (open_quote, character) {
            _ if previous == '\\' => {}
            (Some(quote), _) if character == quote => open_quote = None,
            (None, '\'' | '"') => open_quote = Some(character),
            (None, '#') if previous.is_whitespace() => return true,
            (None, '?' | '*' | '[') if previous != '$' => return true,
            _ => {}
        }
        previous = character;
    }
    false
}

/// Returns the page's blocks of commands. A `console` block also shows output, so only its lines with
/// a prompt count.
fn commands(page: &File) -> Vec<&str> {
    let mut commands = Vec::new();
    for block in blocks(&page.text) {
        match block.split_once('\n') {
            Some(("sh" | "bash" | "zsh" | "shell" | "", text)) => commands.push(text),
            Some(("console", text)) => {
                commands.extend(
                    text.lines()
                        .filter_map(|line| line.trim().strip_prefix("$ ")),
                );
            }
            _ => {}
        }
    }
    commands
}

#[test]
fn no_command_of_a_page_has_a_comment_or_an_unquoted_pattern() {
    // The README of a generated repository is README.md.in.
    for page in tree::files().iter().filter(|file| file.is(&["md", "in"])) {
        for block in commands(page) {
            assert!(
                !fails_in_zsh(block),
                "{}: move the comment into the prose, or quote the pattern:\n{block}",
                page.path
            );
        }
    }
}

#[test]
fn the_hint_of_the_web_ui_can_be_pasted() {
    let compose =
        std::fs::read_to_string(test_support::workspace().join("docker-compose.yml")).unwrap();
    let (_, rest) = compose.split_once("UI_HINT: |").unwrap();
    let (hint, _) = rest.split_once("ports:").unwrap();
    assert!(!fails_in_zsh(hint), "{hint}");
}

#[test]
fn comments_and_patterns_are_found_only_outside_quotes() {
    let fails = |block: &str| {
        let page = File {
            path: "README.md".to_owned(),
            text: format!("# Title\n```{block}\n```\n"),
        };
        commands(&page).into_iter().any(fails_in_zsh)
    };
    assert!(fails("sh\necho 'one'  # two"));
    assert!(fails("sh\n# one\necho two"));
    assert!(fails("console\n$ curl shop/orders?limit=1"));
    assert!(!fails("sh\necho '# one' \"two?\" page#three $?"));
    assert!(!fails("console\n$ curl shop/metrics\n# HELP"));
}
