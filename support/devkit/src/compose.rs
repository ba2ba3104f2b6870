//! Adds a generated service to `docker-compose.yml`. It edits the text, so that comments and
//! anchors survive.

use anyhow::ensure;

use crate::template::Scope;

/// The beginning of a comment in the file, and its replacement.
const INSERTIONS: [(&str, &str); 4] = [
    (
        "the database of each service:",
        "{comment}\n    DATABASE_URL_TEMPLATE: postgres://template_service:template-secret@postgres/template",
    ),
    (
        "# One line for each service:",
        "{comment}\n      DATABASE_URL_TEMPLATE: postgres://template_service:template-secret@postgres/template",
    ),
    (
        "# One user for each service:",
        "{comment}\n      - ./template-service/deploy/nats.conf:/etc/users/template-service.conf:ro,z",
    ),
    (
        "  # The web UI.",
        concat!(include_str!("compose.yml"), "{comment}"),
    ),
];

/// Returns `compose` with the service that `scope` names. Fails if a marker comment is missing.
pub fn add_service(compose: &str, scope: &Scope) -> anyhow::Result<String> {
    INSERTIONS
        .iter()
        .try_fold(compose.to_owned(), |compose, (comment, replacement)| {
            ensure!(
                compose.contains(comment),
                "docker-compose.yml needs the comment `{}`, which marks where a service goes",
                comment.trim()
            );
            let replacement = scope.render(replacement).replace("{comment}", comment);
            Ok(compose.replace(comment, replacement.trim_end()))
        })
}
