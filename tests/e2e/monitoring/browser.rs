//! Drives Chromium by its DevTools protocol: JSON messages on the file descriptors 3 and 4, each ended by a zero byte.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::Lab;
use serde_json::{Value, json};

use crate::harness::wait_at_most;

/// Time limit for a response, and for a change of the page. Chromium starts slowly on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);

const OPTIONS: [&str; 8] = [
    "--headless",
    "--remote-debugging-pipe",
    // Its sandbox does not start as root.
    "--no-sandbox",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    // Animations without a GPU would take the CPU from the cluster.
    "--force-prefers-reduced-motion",
    "--window-size=1280,900",
];

/// A browser with one page, on the client's host. That host reaches nothing outside the lab.
pub(super) struct Browser {
    process: Child,
    input: ChildStdin,
    messages: Receiver<Value>,
    last_id: u64,
    session: Option<String>,
    /// Exceptions, and violations of the page's security policy.
    pub(super) errors: Vec<Value>,
}

impl Browser {
    pub(super) fn open(lab: &Lab, url: &str) -> Result<Self> {
        let home = lab.directory().join("browser");
        std::fs::create_dir(&home)?;
        let mut shell = lab.client().command("sh");
        shell.args(["-c", r#"exec chromium "$@" 3<&0 4>&1 </dev/null >&2"#, "sh"]).args(OPTIONS);
        shell
            .arg(format!("--user-data-dir={}", home.join("profile").display()))
            .env("HOME", &home)
            .env("TMPDIR", &home);
        let log = File::create(lab.directory().join("chromium.log"))?;
        let mut process = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log).spawn()?;
        let (input, output) = process.stdin.take().zip(process.stdout.take()).context("no pipes")?;
        let (sender, messages) = mpsc::channel();
        thread::spawn(move || {
            let texts = BufReader::new(output).split(0).map_while(Result::ok);
            texts.filter_map(|text| serde_json::from_slice(&text).ok()).try_for_each(|message| sender.send(message))
        });
        let mut browser = Self { process, input, messages, last_id: 0, session: None, errors: Vec::new() };
        let page = browser.call("Target.createTarget", json!({"url": "about:blank"}))?;
        let session = browser.call("Target.attachToTarget", json!({"targetId": page["targetId"], "flatten": true}))?;
        browser.session = session["sessionId"].as_str().map(str::to_owned);
        browser.call("Runtime.enable", json!({}))?;
        browser.call("Log.enable", json!({}))?;
        let loaded = browser.call("Page.navigate", json!({"url": url}))?;
        ensure!(loaded["errorText"].is_null(), "cannot open {url}: {loaded}");
        Ok(browser)
    }

    fn call(&mut self, method: &str, parameters: Value) -> Result<Value> {
        self.last_id += 1;
        let mut request = json!({"id": self.last_id, "method": method, "params": parameters});
        if let Some(session) = &self.session {
            request["sessionId"] = session.as_str().into();
        }
        self.input.write_all(format!("{request}\0").as_bytes())?;
        loop {
            let mut message = self.messages.recv_timeout(TIMEOUT).with_context(|| format!("Chromium: {method}"))?;
            if message["id"] == self.last_id {
                ensure!(message["error"].is_null(), "{method}: {message}");
                return Ok(message["result"].take());
            }
            if message["method"] == "Runtime.exceptionThrown" || message["params"]["entry"]["source"] == "security" {
                self.errors.push(message);
            }
        }
    }

    /// Loads the page again, and waits until the old one is gone.
    pub(super) fn reload(&mut self) -> Result<()> {
        self.evaluate("window.isOld = true")?;
        self.call("Page.reload", json!({}))?;
        // A script fails while the page is being replaced.
        wait_at_most(TIMEOUT, "the page is new", || Ok(self.evaluate("window.isOld").is_ok_and(|it| it.is_null())))
    }

    /// Gives the page a mobile screen of this width, in pixels.
    pub(super) fn use_screen(&mut self, width: u32) -> Result<()> {
        let screen = json!({"width": width, "height": 844, "deviceScaleFactor": 1, "mobile": true});
        self.call("Emulation.setDeviceMetricsOverride", screen).map(drop)
    }

    /// Runs JavaScript in the page, and returns its result.
    pub(super) fn evaluate(&mut self, script: &str) -> Result<Value> {
        let mut result = self.call("Runtime.evaluate", json!({"expression": script, "returnByValue": true}))?;
        ensure!(result["exceptionDetails"].is_null(), "{script}: {result}");
        Ok(result["result"]["value"].take())
    }

    /// Returns the visible text of the first element that matches, with single spaces. It is empty if there is none.
    pub(super) fn text(&mut self, selector: &str) -> Result<String> {
        let text = self.evaluate(&format!("document.querySelector({selector:?})?.innerText"))?;
        Ok(text.as_str().unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" "))
    }

    /// Waits until the text of an element fulfils a condition.
    pub(super) fn wait_for(&mut self, selector: &str, what: &str, holds: impl Fn(&str) -> bool) -> Result<()> {
        let waited = wait_at_most(TIMEOUT, &format!("{selector} shows {what}"), || Ok(holds(&self.text(selector)?)));
        waited.with_context(|| format!("the page says {:?}, with the errors {:?}", self.text("body"), self.errors))
    }

    pub(super) fn wait_for_text(&mut self, selector: &str, part: &str) -> Result<()> {
        self.wait_for(selector, part, |text| text.contains(part))
    }
}

impl Drop for Browser {
    /// The lab ends its other processes.
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
