//! The wire formats of `SendMessageBatch` and `PublishBatch`, for a server with scripted replies.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use test_support::{Reply, Request};

/// Returns the addresses of a queue and of a topic with this name.
pub fn addresses(name: &str) -> [String; 2] {
    [
        format!("https://sqs.eu-west-1.amazonaws.com/123456789012/{name}"),
        format!("arn:aws:sns:eu-west-1:123456789012:{name}"),
    ]
}

/// A request to either service.
pub struct Call {
    pub is_sns: bool,
    /// The name of the queue or topic.
    pub name: String,
    pub entries: Vec<Entry>,
}

pub struct Entry {
    id: String,
    /// The `n` of the payload.
    pub n: usize,
    pub group: Option<String>,
    /// The bytes of the body, and of the name, type and value of each attribute.
    pub size: usize,
}

impl Entry {
    fn new(id: &str, body: &str, group: Option<&str>, attribute_bytes: usize) -> Self {
        let payload: Value = body.parse().unwrap();
        Self {
            id: id.to_owned(),
            n: payload["n"].as_u64().unwrap() as usize,
            group: group.map(String::from),
            size: body.len() + attribute_bytes,
        }
    }
}

/// What the response says about an entry.
pub enum Verdict {
    Successful,
    Failed(&'static str),
    Omitted,
}

impl Call {
    pub fn parse(request: &Request) -> Self {
        if request.header("content-type").contains("json") {
            Self::parse_sqs(&request.json())
        } else {
            Self::parse_sns(&request.body)
        }
    }

    fn parse_sqs(request: &Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let size = |(name, attribute): (&String, &Value)| {
            name.len() + text(&attribute["DataType"]).len() + text(&attribute["StringValue"]).len()
        };
        let entry = |entry: &Value| {
            let attributes = entry["MessageAttributes"].as_object().unwrap();
            Entry::new(
                &text(&entry["Id"]),
                &text(&entry["MessageBody"]),
                entry["MessageGroupId"].as_str(),
                attributes.iter().map(size).sum(),
            )
        };

        Self {
            is_sns: false,
            name: text(&request["QueueUrl"])
                .rsplit('/')
                .next()
                .unwrap()
                .into(),
            entries: request["Entries"]
                .as_array()
                .unwrap()
                .iter()
                .map(entry)
                .collect(),
        }
    }

    fn parse_sns(body: &[u8]) -> Self {
        let form: BTreeMap<_, _> = form_urlencoded::parse(body).into_owned().collect();
        let entry = |number| {
            let prefix = format!("PublishBatchRequestEntries.member.{number}.");
            let field = |name| form.get(&format!("{prefix}{name}")).map(String::as_str);
            let attribute_bytes = form
                .iter()
                .filter(|(name, _)| name.starts_with(&format!("{prefix}MessageAttributes.")))
                .map(|(_, value)| value.len())
                .sum();
            let group = field("MessageGroupId");
            Some(Entry::new(
                field("Id")?,
                field("Message")?,
                group,
                attribute_bytes,
            ))
        };

        Self {
            is_sns: true,
            name: form["TopicArn"].rsplit(':').next().unwrap().into(),
            entries: (1..).map_while(entry).collect(),
        }
    }

    pub fn size(&self) -> usize {
        self.entries.iter().map(|entry| entry.size).sum()
    }

    /// Returns HTTP 200, with the verdict on each entry.
    pub fn reply(&self, mut judge: impl FnMut(&Entry) -> Verdict) -> Reply {
        let mut successful = Vec::new();
        let mut failed = Vec::new();
        for entry in &self.entries {
            match judge(entry) {
                Verdict::Successful => successful.push(json!({ "Id": entry.id, "MessageId": "m" })),
                Verdict::Failed(code) => {
                    failed.push(json!({ "Id": entry.id, "Code": code, "SenderFault": true }));
                }
                Verdict::Omitted => {}
            }
        }

        if !self.is_sns {
            let body = json!({ "Successful": successful, "Failed": failed });
            return Reply::body(200, body.to_string());
        }
        let lists =
            element("Successful", &members(&successful)) + &element("Failed", &members(&failed));
        let result = element("PublishBatchResult", &lists);
        Reply::body(200, element("PublishBatchResponse", &result))
    }

    /// Returns an error for the whole request.
    pub fn error(&self, status: u16, code: &str, text: &str) -> Reply {
        if self.is_sns {
            let error = element(
                "Error",
                &(element("Code", code) + &element("Message", text)),
            );
            return Reply::body(status, element("ErrorResponse", &error));
        }
        let body = json!({ "__type": format!("com.amazonaws.sqs#{code}"), "message": text });
        Reply::body(status, body.to_string())
    }
}

fn element(name: &str, content: &str) -> String {
    format!("<{name}>{content}</{name}>")
}

fn members(objects: &[Value]) -> String {
    let field =
        |(name, value): (&String, &Value)| element(name, value.to_string().trim_matches('"'));
    let member = |object: &Value| {
        let fields: String = object.as_object().unwrap().iter().map(field).collect();
        element("member", &fields)
    };
    objects.iter().map(member).collect()
}
