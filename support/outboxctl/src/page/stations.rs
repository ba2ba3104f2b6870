//! The way of events, drawn as a line with stations.

use maud::{Markup, html};

/// How a station is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Mood {
    /// Everything moves.
    #[default]
    Well,
    /// Something waits and will move by itself.
    Waiting,
    /// Something needs a person.
    Stuck,
    /// Nothing has arrived yet.
    Ahead,
}

impl Mood {
    fn class(self) -> &'static str {
        match self {
            Self::Well => "well",
            Self::Waiting => "waiting",
            Self::Stuck => "stuck",
            Self::Ahead => "ahead",
        }
    }
}

/// A place that events pass.
#[derive(Debug, Clone)]
pub struct Station {
    /// Its name.
    pub name: String,
    /// What is most important there now.
    pub figure: Markup,
    /// More about it, one line each.
    pub details: Vec<Markup>,
    /// How it is.
    pub mood: Mood,
}

/// The stations in the order in which events pass them.
pub fn line(stations: &[Station]) -> Markup {
    html! {
        ol.line {
            @for Station { name, figure, details, mood } in stations {
                li class=(mood.class()) {
                    h3 { (name) }
                    p.figure { (figure) }
                    @for detail in details { p { (detail) } }
                }
            }
        }
    }
}
