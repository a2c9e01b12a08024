//! The mail of a connection test.

use std::error::Error as _;

use holdfast_core::causes::with_causes;
use holdfast_core::net::describe_connect_error;
use lettre::message::Mailbox;
use lettre::transport::smtp;

use super::transport::{StepObserver, TransportError};
use super::{Mail, Mailer};

impl Mailer {
    /// Opens a session, and sends a fixed text to each recipient. If the server refuses, the error
    /// contains only the response code, because the response text may repeat the password.
    pub(crate) async fn test(
        &self,
        recipients: Vec<Mailbox>,
        begin: StepObserver<'_>,
    ) -> Result<(), String> {
        let body = "An administrator has tested the mail settings of Holdfast.\n";
        let mut messages = Vec::new();
        for to in recipients {
            let mail = Mail::new(to, "Test mail from Holdfast".into(), body.into());
            messages.push(self.build_message(&mail).map_err(|error| error.to_string())?);
        }

        self.transport.test(messages, begin).await.map_err(|error| match error {
            TransportError::Smtp(error) => describe_smtp_error(&error),
            TransportError::Connect(_) | TransportError::Cas(_) => with_causes(&error),
        })
    }
}

/// Describes the failure of a session without repeating the server's response.
fn describe_smtp_error(error: &smtp::Error) -> String {
    if let Some(code) = error.status() {
        return format!("the mail server refused with the code {code}");
    }
    if error.is_response() {
        return "the response is not SMTP; check the port and the kind of encryption".to_owned();
    }

    std::iter::successors(error.source(), |&cause| cause.source())
        .find_map(|cause| cause.downcast_ref::<std::io::Error>())
        .map_or_else(|| error.to_string(), describe_connect_error)
}
