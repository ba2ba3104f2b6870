//! Terminal styles and progress output.
//!
//! Where standard error is not a terminal, or `NO_COLOR` is set, the same lines come without
//! colour.

use std::io::IsTerminal;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anstyle::{AnsiColor, Reset, Style};
use indicatif::{ProgressBar, ProgressStyle};

/// For titles.
pub const BOLD: Style = Style::new().bold();
/// For secondary text.
pub const DIM: Style = Style::new().dimmed();
/// For errors.
pub const RED: Style = AnsiColor::Red.on_default().bold();
/// For success.
pub const GREEN: Style = AnsiColor::Green.on_default().bold();
/// For warnings.
pub const YELLOW: Style = AnsiColor::Yellow.on_default();
/// For an inbox.
pub const BLUE: Style = AnsiColor::Blue.on_default();
/// For a stream.
pub const MAGENTA: Style = AnsiColor::Magenta.on_default();
/// For names.
pub const CYAN: Style = AnsiColor::Cyan.on_default().bold();
/// Ends any other style.
pub const PLAIN: Reset = Reset;

/// Prints a line on standard output. `anstream::println!` would panic once its reader has gone, as
/// `head` does.
#[doc(hidden)]
#[macro_export]
macro_rules! print_line {
    ($($text:tt)*) => {{
        use std::io::Write;
        let _ = writeln!($crate::anstream::stdout(), $($text)*);
    }};
}

/// Prints a line on standard error, ignoring write errors.
#[doc(hidden)]
#[macro_export]
macro_rules! print_error {
    ($($text:tt)*) => {{
        use std::io::Write;
        let _ = writeln!($crate::anstream::stderr(), $($text)*);
    }};
}

pub use print_error;
pub use print_line;

const COLUMNS: usize = 80;

/// The spinner of the step that runs now.
static SPINNER: Mutex<Option<ProgressBar>> = Mutex::new(None);

/// Reports progress on standard error. The test harness does not capture it.
pub fn print_progress(text: &str) {
    note(DIM, text);
}

/// Converts the result of `main` to an exit code, and prints the error.
pub fn exit_code(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error!("{RED}error:{PLAIN} {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Shows a remark between the steps.
pub fn note(style: Style, text: &str) {
    let print = || {
        for line in textwrap::wrap(text, COLUMNS - 2) {
            print_error!("  {style}{line}{PLAIN}");
        }
    };
    match &*SPINNER.lock().expect("nothing panics under this lock") {
        Some(spinner) => spinner.suspend(print),
        None => print(),
    }
}

/// Runs `work` with a spinner, then prints its duration.
pub async fn step<T>(
    title: &str,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    step_with_progress(1, 0, title, work).await
}

/// Like [`step`], with a progress bar.
pub async fn step_with_progress<T>(
    total: usize,
    done: usize,
    title: &str,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let started_at = Instant::now();
    let spinner = std::io::stderr()
        .is_terminal()
        .then(|| spinner(total, done, title));
    if spinner.is_none() {
        print_error!("… {title}");
    }
    set_spinner(spinner);
    let result = work.await;
    set_spinner(None);
    if result.is_ok() {
        print_error!(
            "{GREEN}✓{PLAIN} {title} {DIM}{:.1} s{PLAIN}",
            started_at.elapsed().as_secs_f32()
        );
    }
    result
}

fn spinner(total: usize, done: usize, title: &str) -> ProgressBar {
    let bar = if total > 1 {
        "{bar:26.cyan/dim} {pos}/{len} "
    } else {
        ""
    };
    let template = format!("{{spinner:.cyan}} {bar}{{msg}} {{elapsed:.dim}}");
    let style = ProgressStyle::with_template(&template).expect("the template is valid");
    let spinner = ProgressBar::new(total as u64)
        .with_style(style)
        .with_message(title.to_owned());
    spinner.set_position(done as u64);
    spinner.enable_steady_tick(Duration::from_millis(80));
    spinner
}

fn set_spinner(spinner: Option<ProgressBar>) {
    let before = std::mem::replace(
        &mut *SPINNER.lock().expect("nothing panics under this lock"),
        spinner,
    );
    if let Some(before) = before {
        before.finish_and_clear();
    }
}
