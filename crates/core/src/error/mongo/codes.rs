//! The error codes of the server, and the groups that are handled alike.
//!
//! The names are those of <https://www.mongodb.com/docs/manual/reference/error-codes/>, except for
//! the codes that have none there.

const BAD_VALUE: i32 = 2;
const FAILED_TO_PARSE: i32 = 9;
pub(super) const UNAUTHORIZED: i32 = 13;
const TYPE_MISMATCH: i32 = 14;
pub const NAMESPACE_NOT_FOUND: i32 = 26;
pub const INDEX_NOT_FOUND: i32 = 27;
const PATH_NOT_VIABLE: i32 = 28;
const CONFLICTING_UPDATE_OPERATORS: i32 = 40;
pub const NAMESPACE_EXISTS: i32 = 48;
pub const MAX_TIME_EXPIRED: i32 = 50;
const DOLLAR_PREFIXED_FIELD_NAME: i32 = 52;
const COMMAND_NOT_FOUND: i32 = 59;
const IMMUTABLE_FIELD: i32 = 66;
const CANNOT_CREATE_INDEX: i32 = 67;
const INVALID_OPTIONS: i32 = 72;
pub const INDEX_OPTIONS_CONFLICT: i32 = 85;
const INDEX_KEY_SPECS_CONFLICT: i32 = 86;
const COMMAND_NOT_SUPPORTED: i32 = 115;
pub(super) const DOCUMENT_VALIDATION_FAILURE: i32 = 121;
pub(super) const COMMAND_NOT_SUPPORTED_ON_VIEW: i32 = 166;
const INVALID_PIPELINE_OPERATOR: i32 = 168;
const INVALID_INDEX_SPECIFICATION_OPTION: i32 = 197;
const NOT_IMPLEMENTED: i32 = 238;
pub const CONVERSION_FAILURE: i32 = 241;
pub const NO_SUCH_TRANSACTION: i32 = 251;
const INVALID_RESUME_TOKEN: i32 = 260;
const CHANGE_STREAM_FATAL_ERROR: i32 = 280;
const CHANGE_STREAM_HISTORY_LOST: i32 = 286;
const API_VERSION_ERROR: i32 = 322;
const API_STRICT_ERROR: i32 = 323;
const OPLOG_QUERY_MIN_TS_MISSING: i32 = 326;
const BSON_OBJECT_TOO_LARGE: i32 = 10334;
pub const DUPLICATE_KEY: i32 = 11000;
const UPDATED_DOCUMENT_TOO_LARGE: i32 = 17419;
const UPSERTED_DOCUMENT_TOO_LARGE: i32 = 17420;
const UNKNOWN_PIPELINE_STAGE: i32 = 40324;
const CHANGE_STREAM_NEEDS_REPLICA_SET: i32 = 40573;
const EMPTY_RESUME_TOKEN: i32 = 40649;
const UNDECODABLE_RESUME_TOKEN: i32 = 50811;

/// The server returns this if a hinted index does not exist.
pub const BAD_HINT: i32 = BAD_VALUE;

/// A server with `notablescan` returns this instead of scanning a collection.
pub const NO_QUERY_EXECUTION_PLANS: i32 = 291;

/// Amazon DocumentDB's "feature not supported".
const DOCUMENTDB_UNSUPPORTED: i32 = 303;

/// Atlas uses this code for whatever its proxy refuses, including a missing privilege.
pub(super) const ATLAS_ERROR: i32 = 8000;

/// A change stream cannot resume from its position.
pub const HISTORY_LOST_CODES: [i32; 8] = [
    CHANGE_STREAM_HISTORY_LOST,
    OPLOG_QUERY_MIN_TS_MISSING,
    CHANGE_STREAM_FATAL_ERROR,
    INVALID_RESUME_TOKEN,
    FAILED_TO_PARSE,
    EMPTY_RESUME_TOKEN,
    UNDECODABLE_RESUME_TOKEN,
    BSON_OBJECT_TOO_LARGE,
];

/// The server refuses a request until it is set up differently.
pub(super) const REFUSAL_CODES: [i32; 17] = [
    UNAUTHORIZED,
    ATLAS_ERROR,
    COMMAND_NOT_FOUND,
    CANNOT_CREATE_INDEX,
    INVALID_OPTIONS,
    INDEX_OPTIONS_CONFLICT,
    INDEX_KEY_SPECS_CONFLICT,
    COMMAND_NOT_SUPPORTED,
    INVALID_PIPELINE_OPERATOR,
    INVALID_INDEX_SPECIFICATION_OPTION,
    NOT_IMPLEMENTED,
    NO_QUERY_EXECUTION_PLANS,
    DOCUMENTDB_UNSUPPORTED,
    API_VERSION_ERROR,
    API_STRICT_ERROR,
    UNKNOWN_PIPELINE_STAGE,
    CHANGE_STREAM_NEEDS_REPLICA_SET,
];

/// A document is invalid or too large.
pub(super) const BAD_DOCUMENT_CODES: [i32; 4] = [
    DOCUMENT_VALIDATION_FAILURE,
    BSON_OBJECT_TOO_LARGE,
    UPDATED_DOCUMENT_TOO_LARGE,
    UPSERTED_DOCUMENT_TOO_LARGE,
];

/// An update cannot be applied to a document.
pub(super) const BAD_UPDATE_CODES: [i32; 8] = [
    BAD_VALUE,
    FAILED_TO_PARSE,
    TYPE_MISMATCH,
    PATH_NOT_VIABLE,
    CONFLICTING_UPDATE_OPERATORS,
    DOLLAR_PREFIXED_FIELD_NAME,
    IMMUTABLE_FIELD,
    DUPLICATE_KEY,
];
