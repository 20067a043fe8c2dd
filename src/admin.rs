//! Call the admin API of a broker. An application serves the API and the web console if it sets `broker.admin`.

/// The requests and responses of the admin API.
pub mod model {
    pub use corriere_admin::model::{
        AssignRequest, AssignResponse, BodyData, BrowsePage, BrowseQuery, BrowsedMessage, ConnectionInfo,
        ConsumerInfo, Counts, DeadLetterGroup, DeadLetterSummary, DestinationInfo, DestinationQuery,
        EXPORT_VERSION, EditRequest, ErrorResponse, FilterInfo, Health, ImportResult, InvalidMessage,
        MemberInfo, MessageData, MessageFilter, MessageState, MoveRequest, OperationResult, Overview,
        ProducerInfo, QuotaInfo, Rates, ReceiveRequest, ReceiveResponse, Record, RetainedInfo, Sample,
        ScheduleInfo, SendRequest, SendResponse, Stall, StallReason, Storage, SubscriptionDefinition,
        SubscriptionInfo, TransactionInfo, TypedValue,
    };
}
