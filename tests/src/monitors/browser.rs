//! A real web browser: Chromium without a window, controlled by `chromedriver` through the WebDriver
//! protocol.

use crate::http;
use crate::lab::Lab;
use crate::wait;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};

#[derive(Debug)]
pub struct Browser {
    driver: Child,
    address: SocketAddr,
    session: String,
}

impl Browser {
    /// Returns `None` if `chromedriver` is not installed. The lab kills what is left at its end.
    pub fn start(lab: &Lab) -> Option<Self> {
        let dir = lab.dir("browser");
        let mut driver = Command::new("chromedriver");
        driver.arg("--port=0").arg(format!("--log-path={}/driver.txt", dir.display())).stdout(Stdio::piped());
        let mut driver = match driver.spawn() {
            Err(e) if e.kind() == ErrorKind::NotFound => return None,
            started => started.expect("start chromedriver"),
        };
        let output = BufReader::new(driver.stdout.take().expect("the output")).lines().map_while(Result::ok);
        let port = output.filter_map(|line| {
            line.split_once("successfully on port ")?.1.trim_end_matches('.').parse().ok()
        });
        let port = port.take(1).next().expect("chromedriver names its port");
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let mut browser = Self { driver, address, session: "/session".into() };
        // Its sandbox does not work for root.
        let arguments =
            ["--headless", "--no-sandbox", "--disable-background-networking", "--window-size=1100,800"]
                .map(str::to_owned);
        let arguments = [&arguments[..], &[format!("--user-data-dir={}/profile", dir.display())]].concat();
        let wanted = json!({
            "browserName": "chrome",
            "goog:chromeOptions": { "args": arguments },
            "goog:loggingPrefs": { "browser": "ALL", "performance": "ALL" },
        });
        let session = browser.ask("", &json!({ "capabilities": { "alwaysMatch": wanted } }));
        browser.session = format!("/session/{}", session["sessionId"].as_str().expect("a session"));
        Some(browser)
    }

    fn ask(&self, command: &str, parameters: &Value) -> Value {
        let path = format!("{}{command}", self.session);
        let reply = http::ask(self.address, "POST", &path, "", parameters.to_string().as_bytes());
        let value: Value = serde_json::from_slice(&reply.body).expect("JSON");
        assert_eq!(reply.status, 200, "{command} {parameters}: {value}");
        value["value"].clone()
    }

    /// Opens a page and waits until it is loaded.
    pub fn open(&self, url: &str) {
        self.ask("/url", &json!({ "url": url }));
    }

    /// Runs JavaScript in the page, and returns what it returns.
    pub fn run(&self, script: &str) -> Value {
        self.ask("/execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// The visible text of the first element that a CSS selector finds.
    pub fn text(&self, selector: &str) -> String {
        let text = self.run(&format!(
            "const found = document.querySelector({selector:?}); return found?.checkVisibility() ? found.innerText : ''"
        ));
        text.as_str().expect("a text").to_owned()
    }

    /// Waits until that text contains these words.
    pub fn shows(&self, selector: &str, words: &str) {
        wait::until(&format!("{selector} shows {words:?}"), || {
            let text = self.text(selector);
            if text.contains(words) { Ok(()) } else { Err(text) }
        });
    }

    /// Gives a control a value, as if somebody had typed or chosen it.
    pub fn enter(&self, id: &str, value: &str) {
        self.run(&format!(
            "const box = byId({id:?}); box.focus(); box.value = {value:?}; box.dispatchEvent(new Event('input'))"
        ));
    }

    /// Fails if anything reaches beyond the screen.
    pub fn assert_fits(&self) {
        let cut = self.run(
            "const width = document.documentElement.clientWidth;
             const cut = [...document.querySelectorAll('body *')].filter((e) => e.getBoundingClientRect().right > width);
             return [document.documentElement.scrollWidth - width, cut.map((e) => e.outerHTML)]",
        );
        assert_eq!(cut, json!([0, []]));
    }

    /// Shows the page like a phone whose screen has this width.
    pub fn become_phone(&self, width: u32) {
        let screen = json!({ "width": width, "height": 2 * width, "deviceScaleFactor": 2, "mobile": true });
        self.ask(
            "/goog/cdp/execute",
            &json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": screen }),
        );
    }

    /// New messages of the console, including those about failed and forbidden requests.
    pub fn console(&self) -> Vec<String> {
        self.log("browser")
    }

    /// The URLs that the page has requested since the last call.
    pub fn requests(&self) -> Vec<String> {
        let events = self.log("performance").into_iter();
        let events =
            events.map(|event| serde_json::from_str::<Value>(&event).expect("JSON")["message"].take());
        let sent = events.filter(|event| event["method"] == "Network.requestWillBeSent");
        sent.filter_map(|event| event["params"]["request"]["url"].as_str().map(str::to_owned)).collect()
    }

    fn log(&self, name: &str) -> Vec<String> {
        let lines = self.ask("/se/log", &json!({ "type": name }));
        let lines = lines.as_array().expect("a list").iter();
        lines.map(|line| line["message"].as_str().expect("a text").to_owned()).collect()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if self.session != "/session" && !std::thread::panicking() {
            // Otherwise, the browser would keep its profile locked.
            http::ask(self.address, "DELETE", &self.session, "", b"");
        }
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
