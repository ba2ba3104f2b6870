//! A real browser: Chromium without a window, driven by fantoccini.

use std::path::Path;
use std::time::Duration;

use fantoccini::wd::{Capabilities, WebDriverCompatibleCommand};
use fantoccini::{Client, ClientBuilder, Locator};
use hyper_util::client::legacy::connect::HttpConnector;
use reqwest::Method;
use serde_json::{Value, json};
use url::{ParseError, Url};

use crate::things::WAIT_TIMEOUT;
use crate::{Program, eventually, free_port, http_client, reaped_command, wait_until};

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The driver would leave its browser behind. This shell ends all processes of its group.
const KILL_GROUP: &str = r#"trap 'trap - TERM; kill 0' TERM; "$@" & wait"#;

/// A window of a browser. Everything ends on drop.
#[derive(Debug)]
pub struct Browser {
    client: Client,
    _driver: Program,
}

impl Browser {
    /// Saves a screenshot below `target`.
    pub async fn save_screenshot(&self, name: &str) {
        let folder = crate::cache_folder().unwrap().join("pictures");
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join(format!("{name}.png")), self.screenshot().await).unwrap();
    }

    /// Starts the machine's Chromium.
    pub async fn start() -> Self {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let mut candidates = std::env::split_paths(&path).map(|folder| folder.join("chromedriver"));
        let program = candidates
            .find(|program| program.exists())
            .expect("install the package `chromium-driver`");
        Self::run(&program).await.expect("the browser starts")
    }

    async fn run(program: &Path) -> anyhow::Result<Self> {
        let port = free_port();
        let mut command = reaped_command(Path::new("sh"), "TERM");
        command
            .args(["-c", KILL_GROUP, "sh"])
            .arg(program)
            .args([&format!("--port={port}"), "--silent"]);
        let driver = Program::spawn(command)?;
        let http = http_client();
        let url = format!("http://127.0.0.1:{port}");
        let status = format!("{url}/status");
        wait_until(START_TIMEOUT, "the driver responds", async || {
            http.get(&status).send().await
        })
        .await?;
        // Its own sandbox does not work for root and in most containers. It opens no page but ours.
        let arguments = [
            "--headless=new",
            "--no-sandbox",
            "--disable-dev-shm-usage",
            "--hide-scrollbars",
            "--disable-gpu",
            "--disable-background-networking",
            "--disable-component-update",
        ];
        let mut capabilities = Capabilities::new();
        capabilities.insert("goog:chromeOptions".into(), json!({"args": arguments}));
        let client = ClientBuilder::new(HttpConnector::new())
            .capabilities(capabilities)
            .connect(&url)
            .await?;
        Ok(Self {
            client,
            _driver: driver,
        })
    }

    /// Closes the browser gracefully, so that it leaves no files behind.
    pub async fn close(self) {
        self.client.close().await.unwrap();
    }

    /// Loads a page.
    pub async fn open(&self, url: impl Into<String>) {
        self.client.goto(&url.into()).await.unwrap();
    }

    /// Makes the window this wide, and light or dark.
    pub async fn emulate(&self, width: u32, scheme: &str) {
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.dev_tools("Emulation.setEmulatedMedia", media).await;
        self.resize(width, 900).await;
    }

    async fn resize(&self, width: u32, height: u32) {
        let metrics =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.dev_tools("Emulation.setDeviceMetricsOverride", metrics)
            .await;
    }

    async fn dev_tools(&self, name: &str, parameters: Value) {
        let command = DevToolsCommand(json!({"cmd": name, "params": parameters}));
        self.client.issue_cmd(command).await.unwrap();
    }

    /// The text that a person sees.
    pub async fn text(&self) -> String {
        self.run_script("return document.body.innerText")
            .await
            .as_str()
            .unwrap_or_default()
            .to_owned()
    }

    /// Waits until the page shows this text.
    pub async fn shows(&self, text: &str) {
        eventually(
            WAIT_TIMEOUT,
            &format!("the page shows {text:?}"),
            async || {
                let shown = self.text().await;
                shown.contains(text).ok_or(shown)
            },
        )
        .await;
    }

    /// Waits until the page has an element that this CSS selector names.
    pub async fn finds(&self, selector: &str) {
        eventually(WAIT_TIMEOUT, selector, async || {
            self.client.find(Locator::Css(selector)).await
        })
        .await;
    }

    /// Clicks the button or link with this text.
    pub async fn click(&self, text: &str) {
        let path = format!(
            "//*[self::a or self::button or self::summary][contains(normalize-space(.), '{text}')]"
        );
        self.click_by(Locator::XPath(&path)).await;
    }

    /// Clicks the element that this CSS selector names.
    pub async fn click_on(&self, selector: &str) {
        self.click_by(Locator::Css(selector)).await;
    }

    async fn click_by(&self, locator: Locator<'_>) {
        let what = format!("{locator:?} can be clicked");
        eventually(WAIT_TIMEOUT, &what, async || {
            self.client.find(locator).await?.click().await
        })
        .await;
    }

    /// Replaces the text of a form field.
    pub async fn write(&self, field: &str, text: &str) {
        let selector = format!("[name={field}]");
        let field = self.client.find(Locator::Css(&selector)).await.unwrap();
        field.clear().await.unwrap();
        field.send_keys(text).await.unwrap();
    }

    /// Runs JavaScript in the page, and returns its result.
    pub async fn run_script(&self, script: &str) -> Value {
        self.client.execute(script, Vec::new()).await.unwrap()
    }

    /// Whether the page is wider than its window.
    pub async fn is_too_wide(&self) -> bool {
        self.run_script("return document.documentElement.scrollWidth > innerWidth")
            .await
            == true
    }

    /// The window as a PNG image.
    pub async fn screenshot(&self) -> Vec<u8> {
        let sizes = self
            .run_script("return [innerWidth, document.documentElement.scrollHeight]")
            .await;
        let size = |which: usize| sizes[which].as_u64().unwrap_or_default() as u32;
        self.resize(size(0), size(1)).await;
        self.client.screenshot().await.unwrap()
    }
}

/// A command of Chromium's DevTools protocol. WebDriver itself cannot choose the colour scheme, or
/// give the page an exact width.
#[derive(Debug)]
struct DevToolsCommand(Value);

impl WebDriverCompatibleCommand for DevToolsCommand {
    fn endpoint(&self, base_url: &Url, session: Option<&str>) -> Result<Url, ParseError> {
        let session = session.expect("the browser has a session");
        base_url.join(&format!("session/{session}/goog/cdp/execute"))
    }

    fn method_and_body(&self, _: &Url) -> (Method, Option<String>) {
        (Method::POST, Some(self.0.to_string()))
    }
}
