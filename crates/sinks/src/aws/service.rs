//! The two services, and the addresses of their destinations.

use aws_config::Region;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    Sqs,
    Sns,
}

impl Service {
    pub(super) const fn kind(self) -> &'static str {
        match self {
            Self::Sqs => "sqs",
            Self::Sns => "sns",
        }
    }

    /// Returns the setting that has the destination's address.
    pub(super) fn key(self) -> &'static str {
        match self {
            Self::Sqs => "queue_url",
            Self::Sns => "topic_arn",
        }
    }

    /// Returns what is expected instead, if `template` cannot yield an address.
    pub(super) fn address_error(self, template: &str) -> Option<&'static str> {
        let (is_valid, expected) = match self {
            Self::Sqs => (
                template.starts_with("https://") || template.starts_with("http://"),
                "expected a URL such as https://sqs.eu-west-1.amazonaws.com/123456789012/orders",
            ),
            Self::Sns => (
                template.contains(":sns:")
                    && (template.split(':').count() == 6 || template.contains('{')),
                "expected an ARN such as arn:aws:sns:eu-west-1:123456789012:orders",
            ),
        };
        (!is_valid && !template.starts_with('{')).then_some(expected)
    }

    /// Returns the region in `address`, if any. Another region may have a queue of the same name.
    pub(super) fn region(self, address: &str) -> Option<Region> {
        let is_region = |name: &&str| name.contains('-') && name.ends_with(char::is_numeric);
        let name = match self {
            Self::Sqs => {
                let host = address.split('/').nth(2)?;
                let is_aws = host.contains(".amazonaws.") || host.ends_with(".aws");
                host.rsplit('.').find(is_region).filter(|_| is_aws)
            }
            Self::Sns => address.split(':').nth(3).filter(is_region),
        };
        Some(Region::new(name?.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn region_is_read_from_the_address() {
        let region = |service: Service, address| Some(service.region(address)?.to_string());

        for url in [
            "https://sqs.eu-west-1.amazonaws.com/1/orders",
            "https://sqs-fips.eu-west-1.amazonaws.com/1/orders",
            "https://eu-west-1.queue.amazonaws.com/1/orders",
            "https://vpce-0a-b1.sqs.eu-west-1.vpce.amazonaws.com/1/orders",
        ] {
            assert_eq!(region(Service::Sqs, url).unwrap(), "eu-west-1");
        }
        for url in [
            "http://localhost:9324/1/sqs.fifo",
            "http://my-sqs-1/1/orders",
        ] {
            assert_eq!(region(Service::Sqs, url), None);
        }

        let arn = "arn:aws-cn:sns:cn-north-1:1:orders";
        assert_eq!(region(Service::Sns, arn).unwrap(), "cn-north-1");
        assert_eq!(region(Service::Sns, "orders"), None);
    }
}
