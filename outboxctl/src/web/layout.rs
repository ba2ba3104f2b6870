//! Page layout: head, navigation and search.

use maud::{DOCTYPE, Markup, html};

use super::Ui;

const TABS: [(&str, &str); 5] = [
    ("/flow", "Flow"),
    ("/events", "Events"),
    ("/dead-letters", "Dead letters"),
    ("/parked", "Parked"),
    ("/actions", "Actions"),
];

pub(super) fn page(ui: &Ui, path: &str, title: &str, is_live: bool, content: &Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) " · outboxctl" }
                link rel="icon" href="/icon.svg";
                link rel="stylesheet" href="/style.css";
                script src="/script.js" defer {}
            }
            body {
                a.skip href="#content" { "Skip to the content" }
                header {
                    nav aria-label="Pages" {
                        @for (address, name) in ui.home.iter().chain(&TABS) {
                            a href=(address) aria-current=[(*address == path).then_some("page")] { (name) }
                        }
                    }
                    form.search action="/timeline" role="search" {
                        label for="of" { "Find" }
                        input #of name="of" type="search" required placeholder="event, aggregate or request id"
                            autocomplete="off" spellcheck="false";
                    }
                }
                main #content data-live[is_live] tabindex="-1" { (content) }
                p #paused role="status" hidden { "Updates are paused while you select text or point at a table." }
                p #connection role="status" hidden { "Disconnected. The data may be stale." }
            }
        }
    }
}
