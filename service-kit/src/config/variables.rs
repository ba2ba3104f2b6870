//! Environment variables as deployment tools write them: empty, or with a newline.
//!
//! `echo "$KEY" | base64` puts a newline into a Kubernetes secret. The program would start, and
//! every request with that key in a header would then fail. So a setting that is text is trimmed.
//! Any other setting with white space around it is refused, because clap lets us wrap only a parser
//! whose type we know.

use std::any::TypeId;
use std::ffi::OsStr;

use clap::error::ErrorKind;
use clap::{Arg, Command};

pub(crate) const PADDED: &str = "has a newline or other white space around its value; remove that";

/// Makes `command` trim its texts, and ignore variables without a value.
///
/// Compose and Helm turn a missing value into an empty variable. As a value, `RUST_LOG=` would hide
/// every warning.
pub(super) fn tidy(command: Command) -> Command {
    let tidy_arg = |arg: Arg| match arg.get_env().and_then(value) {
        Some(value) if value.trim().is_empty() => arg.env(None),
        Some(value) if value.trim() != value && is_text(&arg) => with_trimming(arg),
        _ => arg,
    };
    command.mut_args(tidy_arg).mut_subcommands(tidy)
}

/// The setting's own parser still runs, because it may check the text.
fn with_trimming(setting: Arg) -> Arg {
    let own = Arg::new("value").value_parser(setting.get_value_parser().clone());
    let own = Command::default().no_binary_name(true).arg(own);
    setting.value_parser(move |text: &str| {
        let matches = own.clone().try_get_matches_from(["--", text.trim()]);
        matches.map(|mut matches| matches.remove_one::<String>("value").unwrap_or_default())
    })
}

/// Fails if the variable of a setting that is no text has white space around its value.
pub(super) fn check<'a>(settings: impl Iterator<Item = &'a Arg>) -> Result<(), clap::Error> {
    let mut variables = settings
        .filter(|arg| !is_text(arg))
        .filter_map(Arg::get_env);
    match variables.find(|variable| is_padded(variable)) {
        Some(variable) => {
            let message = format!("{}: {PADDED}", variable.display());
            Err(clap::Error::raw(ErrorKind::InvalidValue, message))
        }
        None => Ok(()),
    }
}

/// Does [`check`] for the settings of `command` and of all its subcommands.
pub(super) fn check_all(command: &Command) -> Result<(), clap::Error> {
    check(command.get_arguments())?;
    command.get_subcommands().try_for_each(check_all)
}

/// Returns true if the variable has a value, and white space around it.
pub(crate) fn is_padded(variable: &OsStr) -> bool {
    value(variable).is_some_and(|value| value.trim() != value && !value.trim().is_empty())
}

fn is_text(setting: &Arg) -> bool {
    setting.get_value_parser().type_id() == TypeId::of::<String>()
}

fn value(variable: &OsStr) -> Option<String> {
    std::env::var(variable).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trimmed_text_still_passes_its_own_parser() {
        let region = with_trimming(Arg::new("region").value_parser(["eu", "us"]));
        let parse = |text| {
            Command::new("mail")
                .arg(&region)
                .try_get_matches_from(["mail", text])
        };
        assert_eq!(
            parse(" eu\n").unwrap().get_one::<String>("region").unwrap(),
            "eu"
        );
        assert!(parse("mars\n").is_err());
    }
}
