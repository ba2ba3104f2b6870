//! `cargo dev`, as its users start it.

use std::io::{BufRead, BufReader};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context;
use rustix::process::{Pid, Signal, kill_process};
use test_support::browser::Browser;
use test_support::things::WAIT_TIMEOUT;
use test_support::{Service, program, services, wait_until, workspace};
use tokio::sync::Mutex;

/// The tests take turns, because each expects the documented ports free or taken.
static PORTS: Mutex<()> = Mutex::const_new(());

const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A shell with an office's proxy, and with the servers of another project.
const CROWDED_SHELL: [(&str, &str); 8] = [
    ("http_proxy", "http://127.0.0.1:1"),
    ("no_proxy", "example.com"),
    ("DATABASE_URL", "postgres://127.0.0.1:1/other"),
    ("PGHOST", "other.example"),
    ("PGSSLMODE", "prefer"),
    ("NATS_CA", "/other/ca.crt"),
    ("NATS_CONTEXT", "other"),
    ("RUST_LOG", "off"),
];

#[test]
fn dev_names_a_variable_that_would_break_its_database_connections() -> anyhow::Result<()> {
    for (name, value) in [
        ("PGHOSTADDR", "127.0.0.2"),
        ("PGOPTIONS", "-c role=other"),
        ("PGSSLMODE", "require"),
    ] {
        let mut dev = dev();
        dev.env_remove("E2E_DATABASE_URL")
            .env("E2E_SERVERS", "local");
        let output = dev.arg("--once").env(name, value).output()?;
        let error = String::from_utf8(output.stderr)?;
        assert!(!output.status.success(), "{error}");
        assert!(error.contains(&format!("sets {name}")), "{error}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "long drill"]
async fn dev_once_shows_results_with_a_taken_port_and_a_crowded_shell() -> anyhow::Result<()> {
    let _guard = PORTS.lock().await;
    // If this fails, another program has the port: it is taken in either case.
    let _taken = TcpListener::bind("127.0.0.1:8080");

    let output = dev().arg("--once").envs(CROWDED_SHELL).output()?;

    let results = String::from_utf8(output.stdout)?;
    let progress = String::from_utf8(output.stderr)?;
    assert!(output.status.success(), "{results}{progress}");
    assert!(
        progress.contains("port 8080 is taken: order-service uses "),
        "{progress}"
    );
    for end in ["✓ paid", "✓ declined", "✓ refunded"] {
        assert!(
            results.contains(end),
            "no order is shown as {end}:\n{results}"
        );
    }
    for step in [
        "PostgreSQL",
        "NATS JetStream",
        "order-service and payment-service",
    ] {
        assert!(progress.contains(&format!("✓ {step}")), "{progress}");
        assert!(
            !results.contains(&format!(" {step}\n")),
            "standard output has progress:\n{results}"
        );
    }
    let first = results.lines().find(|line| !line.is_empty());
    assert_eq!(
        first,
        Some("An order of 125.00 EUR, to be paid"),
        "standard output begins with results"
    );
    assert!(
        results.lines().count() <= 32,
        "the story can be read without scrolling:\n{results}"
    );
    Ok(())
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_service_that_dev_leaves_out_runs_with_the_printed_environment() -> anyhow::Result<()> {
    let _guard = PORTS.lock().await;
    let unknown = dev().args(["--without", "shop"]).output()?;
    assert!(String::from_utf8(unknown.stderr)?.contains("there is no shop-service"));

    let last_line = "target/debug/payment-service";
    let dev = Running::start_until(&["--without", "payment"], last_line).await?;
    let exports = dev.shown.lines().filter_map(|line| {
        let (variable, value) = line.trim().strip_prefix("export ")?.split_once('=')?;
        Some((variable, value.trim_matches('\'')))
    });
    let settings: Vec<(&str, &str)> = exports.collect();
    assert!(
        settings.contains(&("PAYMENT_GATEWAY_URL", "sandbox")),
        "the value of dev.env is missing:\n{}",
        dev.shown
    );
    let payments = Service::start_program(program("payment-service").await?, &settings)?;
    payments.wait_until_ready(WAIT_TIMEOUT).await?;
    payments.kill().await?;
    payments.restart().await?;
    payments.wait_until_ready(WAIT_TIMEOUT).await?;
    payments.kill().await?;

    assert!(dev.stop().await?.success());
    Ok(())
}

#[tokio::test]
#[ignore = "long drill"]
async fn dev_mistakes_shows_a_mistake_order_by_order() -> anyhow::Result<()> {
    let output = dev().args(["mistakes", "publish-first"]).output()?;

    let results = String::from_utf8(output.stdout)?;
    let progress = String::from_utf8(output.stderr)?;
    assert!(output.status.success(), "{results}{progress}");
    let wrong: Vec<&str> = results
        .lines()
        .filter(|line| line.ends_with("never committed"))
        .collect();
    assert!(
        wrong.len() == 3 && wrong[1].starts_with("  order 3 "),
        "a summary and two orders:\n{results}"
    );
    assert!(
        results.contains("With outbox-core: no anomaly"),
        "{results}"
    );
    assert!(
        results.ends_with("docs/tour.md#publish-first\n"),
        "{results}"
    );
    Ok(())
}

#[tokio::test]
#[ignore = "long drill"]
async fn dev_runs_until_a_signal_and_leaves_nothing_behind() -> anyhow::Result<()> {
    let _guard = PORTS.lock().await;
    let dev = Running::start().await?;
    let addresses = dev.addresses();
    let services = services()?.len();
    assert_eq!(
        addresses.len(),
        4 + 2 * services,
        "a page, services of two ports, a relay, two servers:\n{}",
        dev.shown
    );
    for address in &addresses {
        TcpStream::connect(address)
            .with_context(|| format!("{address} is shown and does not respond"))?;
    }

    assert!(dev.stop().await?.success());

    for address in &addresses {
        assert!(
            TcpStream::connect(address).is_err(),
            "{address} still responds"
        );
    }
    Ok(())
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_second_dev_uses_ports_and_logs_of_its_own_and_says_so() -> anyhow::Result<()> {
    let _guard = PORTS.lock().await;
    let first = Running::start().await?;
    let second = Running::start().await?;
    assert!(
        second
            .addresses()
            .iter()
            .all(|address| !first.addresses().contains(address)),
        "{}",
        second.shown
    );
    assert!(
        second
            .shown
            .contains("port 8080 is taken: order-service uses "),
        "{}",
        second.shown
    );
    let orders = second.addresses()[1].clone();
    assert!(
        second.shown.contains(&format!("curl -s {orders}/orders")),
        "{}",
        second.shown
    );
    let logs = |dev: &Running| -> Vec<String> {
        dev.shown
            .lines()
            .filter_map(|line| Some(line.trim().strip_prefix("log")?.trim().to_owned()))
            .collect()
    };
    for log in [logs(&first), logs(&second)].concat() {
        let text = std::fs::read_to_string(workspace().join(&log)).with_context(|| log.clone())?;
        assert!(!text.is_empty(), "{log} has the program's output");
    }
    assert_eq!(logs(&first).len(), services()?.len() + 1, "{}", first.shown);
    assert!(
        logs(&second).iter().all(|log| !logs(&first).contains(log)),
        "{}",
        second.shown
    );

    assert!(first.stop().await?.success());
    assert!(second.stop().await?.success());
    Ok(())
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn no_fault_injected_from_the_ui_loses_an_order() -> anyhow::Result<()> {
    let browser = Browser::start().await;
    let _guard = PORTS.lock().await;
    let dev = Running::start().await?;
    browser.emulate(1280, "light").await;
    browser.open(format!("http://{}", dev.addresses()[0])).await;
    browser.click("Place an order").await;
    browser.shows("EUR, paid after").await;
    browser.finds(".line li:nth-child(2) a.id").await;
    browser.save_screenshot("try-1280").await;

    browser.click("Kill the relay").await;
    browser.finds("[value=kill-relay][aria-checked=true]").await;
    browser.click("A hundred orders").await;
    browser.shows("100 waiting").await;
    browser.shows("EUR, pending").await;
    browser.shows("in flight\n100").await;
    for (width, scheme) in [(360, "dark"), (1280, "light")] {
        browser.emulate(width, scheme).await;
        assert!(
            !browser.is_too_wide().await,
            "the page is wider than {width} pixels"
        );
        browser.save_screenshot(&format!("try-fault-{width}")).await;
    }
    let picture = workspace().join("docs/ui.png");
    if !picture.exists() {
        // README shows it. Delete the file, and this test makes a new one.
        std::fs::write(picture, browser.screenshot().await)?;
    }

    browser.click("Kill the relay").await;
    browser.shows("EUR, paid after").await;
    for fault in [
        "kill-order-service",
        "kill-payment-service",
        "freeze-payment-service",
        "stop-broker",
        "cut-databases",
        "hold-gateway",
        "roll-back-broker",
    ] {
        let switch = format!("[value={fault}]");
        browser.click_on(&switch).await;
        browser.finds(&format!("{switch}[aria-checked=true]")).await;
        browser.click("Place an order").await;
        browser.click_on(&switch).await;
        browser
            .finds(&format!("{switch}[aria-checked=false]:enabled"))
            .await;
    }
    browser.click("Deliver everything again").await;
    browser.click("Send a poison message").await;
    for done in [
        "Deliver everything again · done",
        "Send a poison message · done",
        "lost\n0\npaid twice\n0\nout of order\n0",
    ] {
        browser.shows(done).await;
    }
    browser.shows("in flight\n0").await;
    browser
        .click("Commit the order, then publish its event")
        .await;
    browser.finds("#dual-write").await;
    browser.close().await;
    assert!(dev.stop().await?.success());
    Ok(())
}

fn dev() -> Command {
    let mut dev = Command::new(env!("CARGO_BIN_EXE_demo"));
    dev.current_dir(workspace()).stdin(Stdio::null());
    dev
}

/// A `cargo dev` that is up.
struct Running {
    process: Child,
    /// What it has written to standard output.
    shown: String,
    _output: BufReader<ChildStdout>,
}

impl Running {
    async fn start() -> anyhow::Result<Self> {
        Self::start_until(&[], "psql $DATABASE_URL").await
    }

    /// Starts `cargo dev`, and reads its output up to the line that ends with `last_line`.
    async fn start_until(arguments: &[&str], last_line: &str) -> anyhow::Result<Self> {
        let mut process = dev().args(arguments).stdout(Stdio::piped()).spawn()?;
        let mut output = BufReader::new(process.stdout.take().context("its output is piped")?);
        let mut shown = String::new();
        while output.read_line(&mut shown)? > 0 && !shown.trim_end().ends_with(last_line) {}
        Ok(Self {
            process,
            shown,
            _output: output,
        })
    }

    /// The addresses above the commands.
    fn addresses(&self) -> Vec<String> {
        let lines = self
            .shown
            .lines()
            .take_while(|line| !line.starts_with("Place an order"));
        lines.filter_map(address_in).map(str::to_owned).collect()
    }

    async fn stop(mut self) -> anyhow::Result<ExitStatus> {
        kill_process(Pid::from_child(&self.process), Signal::TERM)?;
        let ended = async || self.process.try_wait()?.context("it still runs");
        wait_until(EXIT_TIMEOUT, "the end of cargo dev", ended).await
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Its servers end with it.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The address in a line such as `  NATS             nats://127.0.0.1:4222`.
fn address_in(line: &str) -> Option<&str> {
    let from = &line[line.find("127.0.0.1:")?..];
    from.split(['/', ' ']).next()
}
