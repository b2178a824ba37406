//! The bystander on MongoDB.

use bson::{Document, doc};
use futures::TryStreamExt;
use mongodb::{Client, options::WriteConcern};

use super::{Account, Observation, Result};

const DATABASE: &str = "bystander";

pub struct Login {
    pub uri: String,
}

impl Account for Login {
    type Session = Client;

    fn name(&self) -> &str {
        DATABASE
    }

    async fn connect(&self) -> Result<Client> {
        Ok(Client::with_uri_str(&self.uri).await?)
    }

    async fn exchange(&self, client: &mut Client, note: &str) -> Result<Observation> {
        let (admin, database) = (client.database("admin"), client.database(DATABASE));
        // A session has no settings of its own, but these apply to every client.
        let commands = [
            (
                &admin,
                doc! { "getDefaultRWConcern": 1 },
                ["defaultReadConcern", "defaultWriteConcern"],
            ),
            (
                &admin,
                doc! { "getParameter": 1, "notablescan": 1, "transactionLifetimeLimitSeconds": 1 },
                ["notablescan", "transactionLifetimeLimitSeconds"],
            ),
            (&database, doc! { "profile": -1 }, ["was", "slowms"]),
        ];
        let mut settings = super::Settings::new();
        for (database, command, fields) in commands {
            let reply = database.run_command(command).await?;
            settings.extend(fields.map(|field| format!("{field}={:?}", reply.get(field))));
        }

        let collection = database.collection::<Document>("notes");
        let documents: Vec<Document> = collection.find(doc! {}).await?.try_collect().await?;
        let bodies = documents.iter().map(|it| Ok(it.get_str("body")?.into()));
        let notes = bodies.collect::<Result<_>>()?;
        collection
            .replace_one(doc! { "_id": 1 }, doc! { "body": note })
            .upsert(true)
            .write_concern(WriteConcern::majority())
            .await?;
        Ok(Observation { settings, notes })
    }

    async fn close(client: Client) -> Result<()> {
        client.shutdown().await;
        Ok(())
    }
}
