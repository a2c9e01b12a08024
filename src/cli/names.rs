//! Looks up the names that tables show beside identities. JSON output has only the identities.

use holdfast_client::Client;
use holdfast_client::console::Format;
use holdfast_core::wording::{Wording, may_have_name};

use crate::Context;

impl Context {
    /// Returns a renderer that knows the names of `identities`. If the names cannot be read, for
    /// example from a server of an earlier release, the renderer has no names, so that the command
    /// can still show its result.
    pub(crate) async fn wording(&self, client: &Client, identities: Vec<String>) -> Wording {
        if self.printer.format() == Format::Json {
            return Wording::default();
        }

        client.wording(identities).await.unwrap_or_else(|error| {
            self.printer.progress(format!("only identities are shown, without names: {error}"));
            Wording::default()
        })
    }

    /// Adds the name to each of `fields` that holds an identity. Does nothing if the output is
    /// JSON.
    pub(crate) async fn add_names<'a>(
        &self,
        client: &Client,
        fields: impl IntoIterator<Item = &'a mut String>,
    ) {
        let fields: Vec<_> = fields.into_iter().filter(|field| may_have_name(field)).collect();
        let identities = fields.iter().map(|field| (**field).clone()).collect();
        let wording = self.wording(client, identities).await;

        for field in fields {
            if wording.names.contains_key(field.as_str()) {
                *field = wording.identity(field);
            }
        }
    }
}
