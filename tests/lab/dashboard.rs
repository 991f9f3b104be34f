//! Drives the dashboard with Playwright in Chromium. The steps are in `contrib/ui/tests`.

use crate::common;

use std::path::Path;
use std::process::Command;

use common::lab::{Lab, binary};

const UI_DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/contrib/ui");

#[test]
fn every_page_and_action_works_in_a_browser() {
    run_steps("lab.mjs");
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_services_and_their_problems_show_in_a_browser_and_behind_nginx() {
    if Command::new("nginx").arg("-v").output().is_err() {
        return common::skip("needs nginx");
    }
    run_steps("services.mjs");
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_pages_agree_with_the_commands() {
    run_steps("agreement.mjs");
}

fn run_steps(script: &str) {
    let is_installed = |program: &str| Command::new(program).arg("--version").output().is_ok();
    let chromium = std::env::var("MUSTER_CHROMIUM").unwrap_or_else(|_| "chromium".to_string());
    let has_playwright = Path::new(UI_DIRECTORY).join("node_modules/playwright-core").exists();
    if !(has_playwright && is_installed("node") && is_installed(&chromium)) {
        return common::skip("needs Node.js, chromium, and `npm ci` in contrib/ui");
    }
    // The larger processor share keeps the browser from starving the machines.
    let lab = Lab::up_timed(3);
    let mut steps = lab.exec(&["node", &format!("{UI_DIRECTORY}/tests/{script}")]);
    let status = steps.env("MUSTER_BIN", binary()).status().expect("run contrib/lab");
    assert!(status.success(), "a step in the browser failed; see its output above");
}
