//! A real browser: Chromium without a window, driven by the WebDriver protocol.
//!
//! thirtyfour would make serde_json keep the order of fields in every program of the workspace, and
//! the services would respond differently here than in production. The licence of fantoccini's
//! parts is not one of ours.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use base64::prelude::{BASE64_STANDARD, Engine};
use reqwest::{Client, Method};
use serde_json::{Value, json};

use crate::things::WAIT_TIMEOUT;
use crate::{Program, eventually, free_port, http_client, reaped_command, wait_until};

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The driver would leave its browser behind. This shell ends all processes of its group.
const KILL_GROUP: &str = r#"trap 'trap - TERM; kill 0' TERM; "$@" & wait"#;

/// The key under which the protocol names an element.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A window of a browser. Everything ends on drop.
pub struct Browser {
    http: Client,
    /// The URL of the session.
    session: String,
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
        let wanted = json!({"alwaysMatch": {"goog:chromeOptions": {"args": arguments}}});
        let mut browser = Self {
            http,
            session: format!("{url}/session"),
            _driver: driver,
        };
        let session = browser
            .send(Method::POST, "", json!({"capabilities": wanted}))
            .await?;
        browser.session += &format!("/{}", session["sessionId"].as_str().unwrap_or_default());
        Ok(browser)
    }

    /// Sends a command; a `null` stands for no body.
    async fn send(&self, method: Method, command: &str, body: Value) -> anyhow::Result<Value> {
        let request = self
            .http
            .request(method, format!("{}{command}", self.session));
        let request = if body.is_null() {
            request
        } else {
            request.json(&body)
        };
        let response = request.send().await?;
        let status = response.status();
        let mut reply: Value = response.json().await?;
        ensure!(
            status.is_success(),
            "{command}: {}",
            reply["value"]["message"]
        );
        Ok(reply["value"].take())
    }

    async fn post(&self, command: &str, body: Value) -> Value {
        self.send(Method::POST, command, body).await.unwrap()
    }

    /// Closes the browser gracefully, so that it leaves no files behind.
    pub async fn close(self) {
        self.send(Method::DELETE, "", Value::Null).await.unwrap();
    }

    /// Loads a page.
    pub async fn open(&self, url: impl Into<String>) {
        self.post("/url", json!({"url": url.into()})).await;
    }

    /// Makes the window this wide, and light or dark.
    pub async fn emulate(&self, width: u32, scheme: &str) {
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.post(
            "/goog/cdp/execute",
            json!({"cmd": "Emulation.setEmulatedMedia", "params": media}),
        )
        .await;
        self.resize(width, 900).await;
    }

    async fn resize(&self, width: u32, height: u32) {
        let metrics =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.post(
            "/goog/cdp/execute",
            json!({"cmd": "Emulation.setDeviceMetricsOverride", "params": metrics}),
        )
        .await;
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
                if shown.contains(text) {
                    Ok(())
                } else {
                    Err(shown)
                }
            },
        )
        .await;
    }

    /// Waits until the page has an element that this CSS selector names.
    pub async fn finds(&self, selector: &str) {
        eventually(WAIT_TIMEOUT, selector, async || {
            self.element("css selector", selector).await.map(drop)
        })
        .await;
    }

    /// The command for an element.
    async fn element(&self, using: &str, value: &str) -> anyhow::Result<String> {
        let found = self
            .send(
                Method::POST,
                "/element",
                json!({"using": using, "value": value}),
            )
            .await?;
        Ok(format!(
            "/element/{}",
            found[ELEMENT].as_str().unwrap_or_default()
        ))
    }

    /// Clicks the button or link with this text.
    pub async fn click(&self, text: &str) {
        let path = format!(
            "//*[self::a or self::button or self::summary][contains(normalize-space(.), '{text}')]"
        );
        self.click_by("xpath", &path).await;
    }

    /// Clicks the element that this CSS selector names.
    pub async fn click_on(&self, selector: &str) {
        self.click_by("css selector", selector).await;
    }

    async fn click_by(&self, using: &str, value: &str) {
        eventually(
            WAIT_TIMEOUT,
            &format!("{value} can be clicked"),
            async || {
                let element = self.element(using, value).await?;
                self.send(Method::POST, &format!("{element}/click"), json!({}))
                    .await
            },
        )
        .await;
    }

    /// Replaces the text of a form field.
    pub async fn write(&self, field: &str, text: &str) {
        let field = self
            .element("css selector", &format!("[name={field}]"))
            .await
            .unwrap();
        self.post(&format!("{field}/clear"), json!({})).await;
        self.post(&format!("{field}/value"), json!({"text": text}))
            .await;
    }

    /// Runs JavaScript in the page, and returns its result.
    pub async fn run_script(&self, script: &str) -> Value {
        self.post("/execute/sync", json!({"script": script, "args": []}))
            .await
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
        let picture = self
            .send(Method::GET, "/screenshot", Value::Null)
            .await
            .unwrap();
        BASE64_STANDARD
            .decode(picture.as_str().unwrap_or_default())
            .unwrap()
    }
}
