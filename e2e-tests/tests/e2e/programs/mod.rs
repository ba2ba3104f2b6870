//! The services as programs: settings, connections, startup, shutdown and output.

mod connections;
mod lifecycle;
mod output;
mod retention;
mod settings;
mod startup;
