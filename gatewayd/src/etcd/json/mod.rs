//! Converts between JSON and the protobuf encoding by the rules of etcd's gateway. The conversion follows the
//! descriptors of the protos, so no code is generated for a message.

mod numbers;
mod parse;
mod print;
mod scanner;
mod schema;

pub(super) use parse::parse_request;
pub(super) use print::{print_elements, print_response};
pub(super) use scanner::ObjectScanner;
pub use schema::methods;
pub(super) use schema::{Field, field, grpc_type, is_placeholder, response_type};

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_api::etcd as pb;
    use prost::Message;

    const WATCH: &str = "/etcdserverpb.Watch/Watch";

    #[test]
    fn all_spellings_of_a_request_are_equivalent() {
        let (key, filters) = (vec![0xfb, 0xff].into(), vec![1]);
        let create = pb::WatchCreateRequest { key, filters, watch_id: i64::MIN, ..Default::default() };
        let expected = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        for json in [
            r#"{"create_request":{"key":"+/8=\n","filters":["NODELETE"],"watch_id":"-9223372036854775808"}}"#,
            r#"{"createRequest":{"key":"-_8","filters":[1],"watchId":-9223372036854775808,"prevKv":null},"retry":[]}"#,
        ] {
            let message = parse_request(WATCH, json.as_bytes()).unwrap();
            assert_eq!(pb::WatchRequest::decode(&message[..]).unwrap().request_union, expected, "{json}");
        }
    }

    #[test]
    fn an_error_names_the_field_but_not_its_value() {
        for (fields, expected) in [
            (r#""key":"a secret""#, "key must be a base64 string"),
            (r#""watch_id":9223372036854775808"#, "watch_id must be a 64-bit integer"),
            (r#""filters":["NOPE"]"#, "filters must be one of NOPUT, NODELETE"),
            (r#""filters":1"#, "filters must be an array"),
            (r#""filters":[null]"#, "filters must be one of NOPUT, NODELETE"),
            (r#""key":["a secret"]"#, "key must be a base64 string"),
            (r#""fragment":{"a":"secret"}"#, "fragment must be true or false"),
        ] {
            let json = format!(r#"{{"create_request":{{{fields}}}}}"#);
            assert_eq!(parse_request(WATCH, json.as_bytes()), Err(expected.into()));
        }
    }

    #[test]
    fn a_response_has_numbers_as_strings_and_omits_defaults() {
        let kv = Some(pb::KeyValue { key: "a".into(), ..Default::default() });
        let response = pb::WatchResponse {
            header: Some(pb::ResponseHeader { cluster_id: u64::MAX, ..Default::default() }),
            watch_id: -1,
            canceled: true,
            cancel_reason: "\"".into(),
            events: vec![pb::Event::default(), pb::Event { r#type: 1, kv, prev_kv: None }],
            ..Default::default()
        };
        let mut json = Vec::new();
        print_response(WATCH, &response.encode_to_vec(), &mut json);
        let expected = concat!(
            r#"{"header":{"cluster_id":"18446744073709551615"},"watch_id":"-1","canceled":true,"cancel_reason":"\"","#,
            r#""events":[{},{"type":"DELETE","kv":{"key":"YQ=="}}]}"#
        );
        assert_eq!(String::from_utf8(json).unwrap(), expected);
    }
}
