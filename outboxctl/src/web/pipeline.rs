//! The pipeline diagram.

use maud::{Html, html};

/// The colour of a stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum StageState {
    /// No backlog.
    Healthy,
    /// A backlog.
    Waiting,
    /// Needs an operator.
    Stuck,
    /// Not reached yet.
    Pending,
}

/// A component that events pass.
#[derive(Debug, Clone)]
pub struct Stage {
    /// Its name.
    pub name: String,
    /// The main number.
    pub figure: Html,
    /// One line each.
    pub details: Vec<Html>,
    /// Its colour.
    pub state: StageState,
}

/// Draws the stages in order.
pub fn pipeline(stages: &[Stage]) -> Html {
    html! {
        ol.line {
            @for Stage { name, figure, details, state } in stages {
                li class=(state) {
                    h3 { (name) }
                    p.figure { (figure) }
                    @for detail in details { p { (detail) } }
                }
            }
        }
    }
}
