//! The manual, which the portal renders from the installed Markdown files.
//!
//! The files are read for each request, so the manual needs no Internet access, and editing a page
//! does not recompile the program.

mod files;
mod markdown;
pub(crate) mod references;

use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use askama::Template;
use axum::extract::{Path, State};
use axum::response::{IntoResponse as _, Redirect};
use holdfast_auth::Operation;
use holdfast_core::bulkhead::Bulkhead;
use http::StatusCode;
use http::header::CONTENT_TYPE;

use super::Portal;
use super::access::person::PortalUser;
use super::layout::frame::Frame;
use super::params::Params;
use super::response::{Failure, HandlerResult, page};
use files::{CONTENTS, Content, Manual, ManualError};

/// Maximum number of threads that read and render the manual.
const MAX_THREADS: usize = 2;
/// Maximum time for reading and rendering, including the wait for a thread.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The reason code of a manual that is not installed or cannot be read.
const MANUAL_UNAVAILABLE: &str = "MANUAL_UNAVAILABLE";

static BULKHEAD: LazyLock<Bulkhead> = LazyLock::new(|| Bulkhead::new("manual", MAX_THREADS));

#[derive(Template)]
#[template(path = "manual.html")]
struct ManualPage {
    frame: Frame,
    title: String,
    html: String,
}

/// Redirects to the heading that the query names, or to the contents if it names none.
pub(super) async fn find(State(portal): State<Arc<Portal>>, person: PortalUser) -> HandlerResult {
    portal.require(&person, Operation::GetStatus)?;

    let heading = Params::from_query(person.uri.query().unwrap_or_default()).text("heading");
    let target = if heading.is_empty() {
        CONTENTS.to_owned()
    } else {
        with_manual(move |manual| manual.find_heading(&heading)).await?
    };

    Ok(Redirect::to(&format!("/manual/{target}")).into_response())
}

/// Shows a page of the manual, or returns a file to which a page links.
pub(super) async fn show(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Path(path): Path<String>,
) -> HandlerResult {
    portal.require(&person, Operation::GetStatus)?;

    let content = with_manual(move |manual| manual.load(&path)).await?;
    Ok(match content {
        Content::Page { title, html } => {
            page(&ManualPage { frame: portal.frame(&person)?, title, html })
        }
        Content::File { media_type, bytes } => {
            ([(CONTENT_TYPE, media_type)], bytes).into_response()
        }
    })
}

/// Runs `call` on a thread that may block.
async fn with_manual<T: Send + 'static>(
    call: impl FnOnce(Manual) -> Result<T, ManualError> + Send + 'static,
) -> Result<T, ManualError> {
    BULKHEAD
        .run(READ_TIMEOUT, move || io::Result::Ok(Manual::open(files::DIRECTORY).and_then(call)))
        .await?
}

impl From<ManualError> for Failure {
    fn from(error: ManualError) -> Self {
        match error {
            ManualError::NotInstalled => {
                let message = format!(
                    "The manual is not installed on this server. The package puts it in {}, \
                     unless the system is set to leave out documentation.",
                    files::DIRECTORY
                );
                Self::new(StatusCode::NOT_FOUND, MANUAL_UNAVAILABLE, message)
            }
            ManualError::NotFound => {
                let message = "The manual has no such page. Choose Manual in the menu.";
                Self::new(StatusCode::NOT_FOUND, "NOT_FOUND", message)
            }
            ManualError::Unreadable(error) => {
                let message = format!("This server cannot read the manual: {error}");
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, MANUAL_UNAVAILABLE, message)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_manual_is_explained() {
        let directory = tempfile::tempdir().unwrap();
        let failure = Failure::from(Manual::open(directory.path()).unwrap_err());

        assert_eq!(failure.reason, MANUAL_UNAVAILABLE);
        assert!(failure.text().starts_with("The manual is not installed"), "{failure:?}");
    }
}
