//! The macro that declares routes.

/// Expands to the content of the first braces.
macro_rules! first {
    ({ $($first:tt)* } $($rest:tt)*) => { $($first)* };
}

/// Declares a group, and a type for each of its routes:
///
/// ```text
/// Name: METHOD "/path/{x}", NEED, EFFECT, path(x: T), query(T), json(T), raw(PAYLOAD), limit(BYTES) -> PAYLOAD;
/// ```
///
/// The parts with parentheses are optional. `json` and `raw` are alternatives for the body.
macro_rules! routes {
    ($group:ident = $title:literal; $(
        $(#[doc = $text:literal])+
        $name:ident: $method:ident $path:literal, $need:ident $(($right:ident))?, $effect:ident
        $(, path($($parameter:ident: $type:ty),+))?
        $(, query($query:ty))?
        $(, json($json:ty))?
        $(, raw($raw:ty))?
        $(, limit($limit:expr))?
        -> $response:ty;
    )+) => {
        pub(super) const $group: super::Group =
            super::Group { title: $title, routes: &[$(<$name as super::Route>::DESCRIPTION),+] };
        $(
            $(#[doc = $text])+
            #[derive(Debug)]
            pub enum $name {}

            impl super::Route for $name {
                #[allow(unused_parens)]
                type Path = ($($($type),+)?);
                type Query = first!($({ $query })? { $crate::NoQuery });
                type Body = first!($({ super::Json<$json> })? $({ $raw })? { super::Empty });
                type Response = $response;
                // With a constant alone, each crate that reads a field would compile the route's schemas.
                const DESCRIPTION: &'static super::Description = {
                    static DESCRIPTION: super::Description = super::Description {
                        name: stringify!($name),
                        text: concat!($($text, "\n"),+),
                        method: ureq::http::Method::$method,
                        path: $path,
                        need: super::Need::$need $(($crate::Right::$right))?,
                        effect: super::Effect::$effect,
                        max_body_bytes: first!($({ $limit })? { super::MAX_BODY_BYTES }),
                        parameters: &[$($((stringify!($parameter), <$type as schemars::JsonSchema>::json_schema)),+)?],
                        query: <<$name as super::Route>::Query as schemars::JsonSchema>::json_schema,
                        body: <<$name as super::Route>::Body as super::Payload>::format,
                        response: <<$name as super::Route>::Response as super::Payload>::format,
                    };
                    &DESCRIPTION
                };
            }

            impl $name {
                #[doc = concat!("Builds a request for `", stringify!($method), " ", $path, "`.")]
                pub fn request(
                    $($($parameter: impl super::Argument<$type>,)+)?
                    $(query: &$query,)?
                    $(body: &$json,)?
                ) -> super::Request<Self> {
                    super::Request::new(&[$($(&$parameter),+)?])
                        $(.with_query::<$query>(query))?
                        $(.with_json::<$json>(body))?
                }
            }
        )+
    };
}
