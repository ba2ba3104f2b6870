//! `cargo dev`, as its users start it.

use std::io::{BufRead, BufReader};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use async_nats::jetstream;
use rustix::process::{Pid, Signal, kill_process};
use sqlx::PgPool;
use test_support::browser::Browser;
use test_support::things::WAIT_TIMEOUT;
use test_support::{
    Service, assert_contains, await_count, eventually, http_client, program, services, wait_until,
    workspace,
};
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
    assert_contains(&progress, &["port 8080 is taken: order-service uses "]);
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
    assert_contains(&results, &["With outbox-core: no anomaly"]);
    assert!(
        results.ends_with("docs/tour.md#publish-first\n"),
        "{results}"
    );
    Ok(())
}

/// `.ci/docker` runs this test with containers too.
#[tokio::test]
#[ignore = "long drill"]
async fn dev_runs_until_a_signal_and_leaves_nothing_behind() -> anyhow::Result<()> {
    let _guard = PORTS.lock().await;
    for signal in [Signal::INT, Signal::TERM] {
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
        for url in dev.urls() {
            let get = async || http_client().get(url).send().await?.error_for_status();
            wait_until(WAIT_TIMEOUT, url, get).await?;
        }
        // An open page keeps a request running.
        let updates = http_client()
            .get(dev.urls()[0])
            .header("accept", "text/event-stream");
        let _updates = updates.send().await?;
        let mut containers = vec![];
        if std::env::var("E2E_SERVERS").as_deref() == Ok("docker") {
            for port in addresses
                .iter()
                .filter_map(|address| address.rsplit(':').next())
            {
                containers.extend(find_containers(&format!("publish={port}"))?);
            }
            assert_eq!(containers.len(), 2, "PostgreSQL and NATS");
        }

        assert!(dev.stop_with(signal).await?.success());

        for address in &addresses {
            assert!(
                TcpStream::connect(address).is_err(),
                "{address} still responds"
            );
        }
        for id in containers {
            assert!(
                find_containers(&format!("id={id}"))?.is_empty(),
                "{id} is left"
            );
        }
    }
    Ok(())
}

fn find_containers(filter: &str) -> anyhow::Result<Vec<String>> {
    let output = Command::new("docker")
        .args(["ps", "--all", "--quiet", "--filter", filter])
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?
        .lines()
        .map(str::to_owned)
        .collect())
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
    browser.finds(".line li:nth-child(1) a.id").await;
    browser.save_screenshot("try-1280").await;

    switch(&browser, "kill-relay", true).await;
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

    switch(&browser, "kill-relay", false).await;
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
        switch(&browser, fault, true).await;
        browser.click("Place an order").await;
        switch(&browser, fault, false).await;
    }
    browser.click("Deliver everything again").await;
    browser.shows("Messages sent again").await;
    browser
        .shows("orders\n114\nin flight\n0\nlost\n0\npaid twice\n0\nout of order\n0")
        .await;

    browser.click("The tour").await;
    browser.finds("#dual-write").await;
    browser.emulate(360, "light").await;
    assert!(!browser.is_too_wide().await);
    let wraps = "const diagram = document.querySelector('.language-text');
                 const tops = [...diagram.getClientRects()].map((line) => line.top);
                 return new Set(tops).size > diagram.textContent.trim().split('\\n').length";
    assert_eq!(browser.run_script(wraps).await, false);
    browser.click_on("a[href$='dual_write.rs']").await;
    browser.shows("mistakes/dual_write.rs").await;
    browser.close().await;
    assert!(dev.stop().await?.success());
    Ok(())
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_stations_and_the_switches_show_what_has_happened() -> anyhow::Result<()> {
    let browser = Browser::start().await;
    let _guard = PORTS.lock().await;
    let dev = Running::start().await?;
    browser.emulate(1280, "light").await;
    browser.open(dev.urls()[0]).await;

    // The parts share one `cargo dev`, because its start takes longer than most of them.
    a_stalled_gateway_neither_charges_nor_refunds(&browser).await;
    parked_orders_count_as_waiting(&browser, &dev).await?;
    a_declined_order_has_no_charge_and_no_cancellation(&browser).await;
    a_cancelled_pending_order_ends_without_a_charge(&browser).await;
    a_redelivery_shows_its_duplicates(&browser).await;
    a_poison_message_is_one_dead_letter(&browser, &dev).await;
    a_rollback_shows_the_second_publication(&browser).await;
    combined_switches_show_their_real_state(&browser, &dev).await?;

    browser.close().await;
    assert!(dev.stop().await?.success());
    Ok(())
}

async fn a_stalled_gateway_neither_charges_nor_refunds(browser: &Browser) {
    switch(browser, "hold-gateway", true).await;
    browser.click("Place an order").await;
    let stalled = "Order saved > Event published > Gateway no response (waiting) > \
                   Payment saved (pending) > Result published (pending) > Order updated (pending)";
    shows_row(browser, "charge", stalled).await;
    browser.save_screenshot("try-stalled").await;
    switch(browser, "hold-gateway", false).await;
    let paid = "Order saved > Event published > Gateway charged > \
                Payment saved > Result published > Order updated";
    shows_row(browser, "charge", paid).await;

    switch(browser, "hold-gateway", true).await;
    browser.click("Cancel the newest").await;
    let stalled = "Cancellation saved > Event published > Gateway no response (waiting) > \
                   Refund saved (pending) > Result published (pending) > Order updated (pending)";
    shows_row(browser, "refund", stalled).await;
    switch(browser, "hold-gateway", false).await;
    let refunded = "Cancellation saved > Event published > Gateway refunded > \
                    Refund saved > Result published > Order updated";
    shows_row(browser, "refund", refunded).await;
    shows_row(browser, "charge", paid).await;
    browser.save_screenshot("try-refunded").await;
}

async fn parked_orders_count_as_waiting(browser: &Browser, dev: &Running) -> anyhow::Result<()> {
    let payments = PgPool::connect(&format!("{}/payments", dev.exported("SERVER"))).await?;
    switch(browser, "hold-gateway", true).await;
    browser.shows("Switched on: ").await;
    browser.click("A hundred orders").await;
    await_count(&payments, "SELECT count(*) FROM parked_events", 100).await;
    // The page samples once a second, and would show an older count until then.
    tokio::time::sleep(Duration::from_secs(3)).await;
    browser.shows("100 waiting").await;
    switch(browser, "hold-gateway", false).await;
    await_count(&payments, "SELECT count(*) FROM parked_events", 0).await;
    browser.shows("in flight\n0").await;
    Ok(())
}

async fn a_declined_order_has_no_charge_and_no_cancellation(browser: &Browser) {
    browser.click("One that the gateway declines").await;
    let declined = "Order saved > Event published > Gateway declined (stuck) > \
                    Decline saved > Result published > Order updated";
    shows_row(browser, "charge", declined).await;
    browser.click("Cancel the newest").await;
    browser
        .shows("refused the cancellation: a declined order cannot be cancelled")
        .await;
    browser.save_screenshot("try-declined").await;
}

async fn a_cancelled_pending_order_ends_without_a_charge(browser: &Browser) {
    browser.click("One that stays pending").await;
    let pending = "Order saved > Event published > Gateway pending (waiting) > \
                   Payment pending (waiting) > Result published (pending) > Order updated (pending)";
    shows_row(browser, "charge", pending).await;
    browser.click("Cancel the newest").await;
    let ended = "Order saved > Event published > Gateway no charge (stuck) > \
                 Decline saved > Result published > Result received";
    shows_row(browser, "charge", ended).await;
    let ended = "Cancellation saved > Event published > Gateway no refund";
    shows_row(browser, "refund", ended).await;
    browser.shows("in flight\n0").await;
    browser.save_screenshot("try-cancelled").await;
}

async fn a_redelivery_shows_its_duplicates(browser: &Browser) {
    let counts =
        "return [...document.querySelectorAll('#deliver-again p b')].map((b) => +b.textContent)";
    // Both numbers count all clicks.
    let mut minimum = 1;
    for _ in 0..2 {
        // Selected text pauses the updates, until a button is clicked.
        let select = "getSelection().selectAllChildren(document.querySelector('#deliver-again'))";
        browser.run_script(select).await;
        browser.click("Deliver everything again").await;
        minimum = eventually(WAIT_TIMEOUT, "each message is a duplicate", async || {
            let counts = browser.run_script(counts).await;
            match (counts[0].as_u64(), counts[1].as_u64()) {
                (Some(sent), Some(duplicates)) if (minimum..=duplicates).contains(&sent) => {
                    Ok(2 * sent)
                }
                _ => Err(counts),
            }
        })
        .await;
    }
}

async fn a_poison_message_is_one_dead_letter(browser: &Browser, dev: &Running) {
    browser.click("Send a poison message").await;
    browser.shows("Set aside: 1.").await;
    let orders = PgPool::connect(&format!("{}/orders", dev.exported("SERVER")))
        .await
        .unwrap();
    let jetstream = jetstream::new(async_nats::connect(dev.exported("NATS_URL")).await.unwrap());
    let stream = jetstream.get_stream("ORDERS").await.unwrap();
    let poison = stream.cached_info().state.last_sequence;
    let compared = "SELECT FROM stream_checkpoints WHERE stream = 'ORDERS' AND sequence >= $1";
    eventually(
        2 * WAIT_TIMEOUT,
        "the outbox is compared with the stream",
        async || {
            sqlx::query(compared)
                .bind(poison as i64)
                .fetch_one(&orders)
                .await
        },
    )
    .await;
    await_count(&orders, "SELECT count(*) FROM data_loss_incidents", 0).await;
    browser.click("Open the newest dead letter").await;
    browser.shows("<b>poison</b>").await;
    browser.open(dev.urls()[0]).await;
}

async fn a_rollback_shows_the_second_publication(browser: &Browser) {
    switch(browser, "roll-back-broker", true).await;
    browser.click("Place an order").await;
    browser.shows("EUR, paid after").await;
    switch(browser, "roll-back-broker", false).await;
    browser
        .shows("published again, after the broker had lost it")
        .await;
    browser
        .shows("Lost messages that the relays have published again")
        .await;
    browser.save_screenshot("try-effects").await;
}

async fn combined_switches_show_their_real_state(
    browser: &Browser,
    dev: &Running,
) -> anyhow::Result<()> {
    switch(browser, "freeze-payment-service", true).await;
    switch(browser, "kill-payment-service", true).await;
    browser
        .finds("#freeze-payment-service [aria-checked=false]:disabled")
        .await;
    switch(browser, "kill-payment-service", false).await;
    browser
        .finds("#freeze-payment-service [aria-checked=false]:enabled")
        .await;

    let click = "const button = document.querySelector('#stop-broker button');
                 button.click();
                 return button.ariaBusy";
    assert_eq!(browser.run_script(click).await, "true");
    browser.finds("#stop-broker [aria-checked=true]").await;
    // These are clicks on a page that is not up to date.
    for fault in [
        "stop-broker",
        "roll-back-broker",
        "send-poison",
        "kill-order-service",
    ] {
        let url = format!("{}/fault?fault={fault}&on=true", dev.urls()[0]);
        http_client().post(url).send().await?.error_for_status()?;
    }
    browser
        .finds("#kill-order-service [aria-checked=true]")
        .await;
    browser.finds("#stop-broker [aria-checked=true]").await;
    browser
        .finds("#roll-back-broker [aria-checked=false]:disabled")
        .await;
    browser.shows("Start the broker first.").await;
    assert!(!browser.text().await.contains("That has failed"));

    browser.click("Place an order").await;
    browser.shows("order-service does not respond").await;
    browser.save_screenshot("try-combined").await;
    Ok(())
}

async fn switch(browser: &Browser, fault: &str, on: bool) {
    let in_state = |on: bool| format!("#{fault} [aria-checked={on}][aria-busy=false]");
    browser.click_on(&in_state(!on)).await;
    browser.finds(&in_state(on)).await;
}

/// Waits for a row of stations. Each has its name, its figure if that is a word, and its colour
/// unless that is green.
async fn shows_row(browser: &Browser, row: &str, expected: &str) {
    let script = format!(
        "return [...document.querySelectorAll('#{row} li')].map((station) => [
            station.querySelector('h3').textContent,
            station.querySelector('.figure').textContent.match(/^[a-z ]+$/),
            station.className !== 'healthy' && `(${{station.className}})`,
         ].filter(Boolean).join(' ')).join(' > ')"
    );
    eventually(WAIT_TIMEOUT, expected, async || {
        let shown = browser.run_script(&script).await;
        (shown == expected).ok_or(shown)
    })
    .await;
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

    /// The pages that it names, beginning with the web UI.
    fn urls(&self) -> Vec<&str> {
        let words = self.shown.split_whitespace();
        words.filter(|word| word.starts_with("http://")).collect()
    }

    /// The value that the printed commands give to a variable.
    fn exported(&self, variable: &str) -> &str {
        let mut words = self.shown.split_whitespace();
        let value = words.find_map(|word| word.strip_prefix(variable)?.strip_prefix('='));
        value.expect(variable)
    }

    async fn stop(self) -> anyhow::Result<ExitStatus> {
        self.stop_with(Signal::TERM).await
    }

    async fn stop_with(mut self, signal: Signal) -> anyhow::Result<ExitStatus> {
        kill_process(Pid::from_child(&self.process), signal)?;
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
