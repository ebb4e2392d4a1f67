//! The state of the node and of its cluster, and the live page.

use super::payload::{Css, Html, JavaScript, Json, LiveEvents, PlainText, Readiness};
use crate::{ClocksView, NetworkView, Overview, OverviewQuery, PeerView, RouteView, StatusView, ceiling};

routes! {
    NODE = "Node and cluster";

    /// Returns the state of this node.
    GetStatus: GET "/v1/status", On(Observe), Reads -> Json<StatusView>;

    /// Lists the members of the cluster.
    ListPeers: GET "/v1/peers", On(Observe), Reads -> Json<Vec<PeerView>>;

    /// Streams the state of this node. The event `history` comes once, with an hour of rates. `members`
    /// follows when a member's state changes, and `now` every two seconds.
    ///
    /// Errors: `limit`.
    WatchLive: GET "/v1/live", On(Observe), Reads -> LiveEvents;

    /// Returns the state of the [whole cluster](../operation/monitoring.md).
    GetOverview: GET "/v1/overview", On(Observe), Reads, query(OverviewQuery) -> Json<Overview>;

    /// Lists the routes, with the right that each needs.
    ListRoutes: GET "/v1/routes", On(Observe), Reads -> Json<Vec<RouteView>>;

    /// Returns the [metrics](./metrics.md) in the text format of Prometheus.
    GetMetrics: GET "/metrics", All(Observe), Reads -> PlainText;

    /// Measures how far the clocks of other members are ahead of this one.
    GetClocks: GET "/v1/clocks", All(Observe), Reads -> Json<ClocksView>;

    /// Runs a [test of the network](../operation/addresses.md#check-the-network). It takes up to 15 s.
    TestNetwork: GET "/v1/network", All(Observe), Reads -> Json<NetworkView>;

    /// Returns the processor and lock times of a member. `velo bench` computes its
    /// [sizing](../operation/sizing.md) from them.
    ///
    /// Errors: `not_found`, `ambiguous`, `unreachable`.
    GetUsage: GET "/v1/usage/{node}", All(Observe), Reads, path(node: String) -> Json<ceiling::Usage>;
}

routes! {
    PAGE = "Health and the live page";

    /// Responds with 200 while `velo-control` runs.
    GetHealth: GET "/healthz", Public, Reads -> PlainText;

    /// Responds with 200 while `velod` responds, and otherwise with 503.
    GetReadiness: GET "/readyz", Public, Reads -> Readiness;

    /// Returns the live page. `velo dashboard` prints its address with a token.
    GetPage: GET "/", Public, Reads -> Html;

    /// Returns the style sheet of the live page.
    GetPageStyle: GET "/page.css", Public, Reads -> Css;

    /// Returns the main script of the live page.
    GetPageScript: GET "/page.js", Public, Reads -> JavaScript;

    /// Returns the script for the live page's view of the cluster.
    GetClusterScript: GET "/cluster.js", Public, Reads -> JavaScript;

    /// Returns the script for the live page's view of names.
    GetNamesScript: GET "/names.js", Public, Reads -> JavaScript;
}
