//! The mail of a connection test.

use std::error::Error as _;

use holdfast_core::causes::with_causes;
use holdfast_core::net::describe_connect_error;
use lettre::message::Mailbox;

use super::transport::{StepObserver, TransportError};
use super::{Mail, Mailer};

impl Mailer {
    /// Opens a session, and sends a fixed text to each recipient. Of the server's response,
    /// the error has only the code, because the text may repeat the password.
    pub(crate) async fn test(
        &self,
        recipients: Vec<Mailbox>,
        begin: StepObserver<'_>,
    ) -> Result<(), String> {
        let messages = recipients.into_iter().map(|to| {
            let body = "An administrator has tested the mail settings of Holdfast.\n";
            self.message(&Mail::new(to, "Test mail from Holdfast".into(), body.into()))
        });
        let messages = messages.collect::<Result<_, _>>().map_err(|error| error.to_string())?;

        self.transport.test(messages, begin).await.map_err(|error| match error {
            TransportError::Smtp(error) => match error.status() {
                Some(code) => format!("the mail server refused with the code {code}"),
                None if error.is_response() => {
                    "the response is not SMTP; check the port and the kind of encryption".to_owned()
                }
                None => std::iter::successors(error.source(), |&cause| cause.source())
                    .find_map(|cause| cause.downcast_ref::<std::io::Error>())
                    .map_or_else(|| error.to_string(), describe_connect_error),
            },
            TransportError::Connect(_) | TransportError::Cas(_) => with_causes(&error),
        })
    }
}
