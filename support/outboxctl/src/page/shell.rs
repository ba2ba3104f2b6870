//! What all pages share: head, navigation, search.

use maud::{DOCTYPE, Markup, html};

use super::Page;

const TABS: [(&str, &str); 4] =
    [("/flow", "Flow"), ("/events", "Events"), ("/letters", "Dead letters"), ("/actions", "Actions")];

/// A whole page. A live one asks for its changes.
pub(super) fn page(page: &Page, path: &str, title: &str, is_live: bool, content: &Markup) -> Markup {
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
                        @for (address, name) in page.front.iter().chain(&TABS) {
                            a href=(address) aria-current=[(*address == path).then_some("page")] { (name) }
                        }
                    }
                    form.search action="/story" role="search" {
                        label for="of" { "Find" }
                        input #of name="of" type="search" required placeholder="event, aggregate or request id"
                            autocomplete="off" spellcheck="false";
                    }
                }
                main #content data-live[is_live] tabindex="-1" { (content) }
                p #connection role="status" hidden { "Not connected. The page shows what was true a moment ago." }
            }
        }
    }
}
