//! A headless Chromium, driven over the WebDriver protocol.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use velo_tests::services::Service;

/// Sends an HTTP request and returns the response body.
pub fn http(method: &str, host: &str, path: &str, token: &str, body: &str) -> std::io::Result<String> {
    let mut tcp = TcpStream::connect(host)?;
    write!(
        tcp,
        "{method} {path} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )?;
    let mut response = BufReader::new(tcp);
    let mut line = String::new();
    let mut length = None;
    while response.read_line(&mut line)? > 2 {
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().ok();
        }
        line.clear();
    }
    let mut body = Vec::new();
    response.take(length.unwrap_or(u64::MAX)).read_to_end(&mut body)?;
    Ok(String::from_utf8_lossy(&body).into_owned())
}

/// An open page. The browser ends when this is dropped.
pub struct Browser {
    host: String,
    session: String,
    _driver: Service,
}

impl Browser {
    /// Opens an address.
    pub fn open(address: &str) -> Self {
        // With `--port=0`, it takes a free port of IPv6, and ends if another program has that port of IPv4.
        let driver = Service::start(|port| {
            let mut command = Command::new("chromedriver");
            command.arg(format!("--port={port}"));
            command
        });
        let mut browser = Self { host: driver.address.to_string(), session: String::new(), _driver: driver };
        let options = json!({ "args": ["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-background-networking", "--disable-component-update", "--window-size=1200,1000"] });
        let wanted = json!({ "capabilities": { "alwaysMatch": { "goog:chromeOptions": options } } });
        let made = browser.request("POST", "/session", &wanted);
        browser.session = format!("/session/{}", made["sessionId"].as_str().expect("a session"));
        browser.go_to(address);
        browser
    }

    /// Loads another page.
    pub fn go_to(&self, address: &str) {
        self.request("POST", &format!("{}/url", self.session), &json!({ "url": address }));
    }

    /// Clicks an element.
    pub fn click(&self, selector: &str) {
        self.run(&format!("document.querySelector('{selector}').click()"));
    }

    fn request(&self, method: &str, path: &str, body: &Value) -> Value {
        let response = http(method, &self.host, path, "", &body.to_string()).expect("chromedriver answers");
        let response: Value = serde_json::from_str(&response).expect("JSON");
        assert!(response["value"]["error"].is_null(), "{path}: {response}");
        response["value"].clone()
    }

    /// Sends a command of the Chrome DevTools Protocol.
    fn devtools(&self, command: &str, parameters: &Value) -> Value {
        let body = json!({ "cmd": command, "params": parameters });
        self.request("POST", &format!("{}/goog/cdp/execute", self.session), &body)
    }

    /// Gives the page this width, and the height that it needs.
    pub fn resize(&self, width: u32, dark: bool) {
        let scheme =
            json!([{ "name": "prefers-color-scheme", "value": if dark { "dark" } else { "light" } }]);
        self.devtools("Emulation.setEmulatedMedia", &json!({ "features": scheme }));
        for height in [json!(800), self.run("return document.documentElement.scrollHeight")] {
            let metrics =
                json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
            self.devtools("Emulation.setDeviceMetricsOverride", &metrics);
        }
    }

    /// Saves a screenshot as `NAME.png` in the directory `VELO_PICTURES`, if that variable is set.
    pub fn screenshot(&self, name: &str) {
        let Some(folder) = std::env::var_os("VELO_PICTURES") else { return };
        // Lets animations finish.
        std::thread::sleep(std::time::Duration::from_secs(1));
        let taken = self.devtools("Page.captureScreenshot", &json!({ "format": "png" }));
        let bytes = BASE64_STANDARD.decode(taken["data"].as_str().expect("a picture")).expect("base64");
        std::fs::write(std::path::Path::new(&folder).join(format!("{name}.png")), bytes)
            .expect("it is written");
    }

    /// Runs a script in the page and returns its result.
    pub fn run(&self, script: &str) -> Value {
        self.request(
            "POST",
            &format!("{}/execute/sync", self.session),
            &json!({ "script": script, "args": [] }),
        )
    }

    /// The text of an element.
    pub fn text(&self, selector: &str) -> String {
        let script = format!("return document.querySelector('{selector}').textContent");
        self.run(&script).as_str().expect("text").to_owned()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The driver ends the browser with its session.
        let _ = http("DELETE", &self.host, &self.session, "", "");
    }
}
