//! The cluster's single points of failure, as `migd status` and `migd doctor` show them.

use crate::cli::shared::output::sanitize;
use api::{Client, SinglePoint, request};

/// The most entries in the text form.
const SHOWN_MAX: usize = 10;

/// Fetches them. A failure yields none, because the command's main request reports it.
pub async fn fetch(client: &Client) -> Vec<SinglePoint> {
    client.call(&request::SinglePoints::new()).await.unwrap_or_default()
}

/// A paragraph that begins with an empty line; nothing if there are none.
pub fn describe(points: &[SinglePoint]) -> String {
    if points.is_empty() {
        return String::new();
    }
    let mut text = "\nsingle points of failure:\n".to_owned();
    for SinglePoint { what, remedy, .. } in points.iter().take(SHOWN_MAX) {
        text += &format!("  {}\n    {}\n", sanitize(what), sanitize(remedy));
    }
    if points.len() > SHOWN_MAX {
        text += &format!("  and {} more; --json lists all\n", points.len() - SHOWN_MAX);
    }
    text
}
