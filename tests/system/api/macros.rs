//! The statements of a baseline. Each expands to code that is type-checked and never run.

macro_rules! prelude {
    () => {
        use std::fmt::Debug;
        use std::hash::Hash;
        use std::panic::{RefUnwindSafe, UnwindSafe};

        use bytes::Bytes;
    };
}

/// A struct literal with these fields compiles.
macro_rules! literal {
    ($name:path { $($field:tt: $type:ty),* }) => {
        const _: fn($name) -> $name = |old| {
            $(let _: *const $type = &raw const old.$field;)*
            $name { $($field: old.$field),* }
        };
    };
}

/// These fields can be read. There may be others.
macro_rules! fields {
    ($name:path { $($field:tt: $type:ty),* }) => {
        const _: fn($name) = |old| {
            $(let _: *const $type = &raw const old.$field;)*
        };
    };
}

/// One variant can be built. Of one with its fields in brackets, these can be read.
macro_rules! variant {
    ($name:ident $variant:ident) => {
        let _: $name = $name::$variant;
    };
    ($name:ident $variant:ident = $number:literal) => {
        assert!($name::$variant as i64 == $number);
    };
    ($name:ident $variant:ident ($($type:ty),*)) => {
        let _: fn($($type),*) -> $name = $name::$variant;
    };
    ($name:ident $variant:ident { $($field:ident: $type:ty),* }) => {
        let _ = |$($field: $type),*| $name::$variant { $($field),* };
    };
    ($name:ident $variant:ident [$($field:ident: $type:ty),*]) => {
        let _ = |old: $name| {
            if let $name::$variant { $($field,)* .. } = old {
                $(let _: $type = $field;)*
            }
        };
    };
}

/// An enum has these variants. There may be others.
macro_rules! variants {
    ($name:ident { $(
        $variant:ident $(($($tuple:tt)*))? $({$($all:tt)*})? $([$($some:tt)*])? $(= $number:literal)?
    ),* $(,)? }) => {
        const _: () = {
            $(variant! {
                $name $variant $(($($tuple)*))? $({$($all)*})? $([$($some)*])? $(= $number)?
            })*
        };
    };
}

/// An enum has these variants, and a `match` on them needs no wildcard.
macro_rules! exhaustive {
    ($name:ident { $(
        $variant:ident $(($($tuple:tt)*))? $({$($all:tt)*})? $(= $number:literal)?
    ),* $(,)? }) => {
        variants! { $name { $($variant $(($($tuple)*))? $({$($all)*})? $(= $number)?),* } }
        const _: fn(&$name) = |old| match old {
            $($name::$variant { .. } => {})*
        };
    };
}

/// A function accepts all that these bounds allow, and returns this type.
macro_rules! generic {
    (fn $($path:ident)::+ [$($params:tt)*] ($($argument:ident: $type:ty),*) -> $output:ty
     $(where [$($clauses:tt)*])?) => {
        const _: () = {
            fn call<$($params)*>($($argument: $type),*) -> $output where $($($clauses)*)? {
                $($path)::+($($argument),*)
            }
        };
    };
    (async $($path:ident)::+ [$($params:tt)*] $arguments:tt -> $output:ty $(where $clauses:tt)?) => {
        generic! {
            fn $($path)::+ [$($params)*] $arguments -> impl Future<Output = $output> $(where $clauses)?
        }
    };
}

/// A function has this signature and no type parameter, so callers' arguments are still inferred.
/// Its future is `Send`.
macro_rules! exact {
    (fn $($path:ident)::+ [$($params:tt)*] $($rest:tt)*) => {
        generic! { fn $($path)::+ [$($params)*] $($rest)* }
        const _: () = {
            let _ = $($path)::+;
        };
    };
    (async $($path:ident)::+ [$($params:tt)*] $arguments:tt -> $output:ty) => {
        exact! { fn $($path)::+ [$($params)*] $arguments -> impl Future<Output = $output> + Send }
    };
    (const $($path:ident)::+ [$($params:tt)*] ($($argument:ident: $type:ty),*) -> $output:ty) => {
        exact! { fn $($path)::+ [$($params)*] ($($argument: $type),*) -> $output }
        const _: () = {
            const fn call<$($params)*>($($argument: $type),*) -> $output {
                $($path)::+($($argument),*)
            }
        };
    };
}

/// A program can implement the trait with these methods.
macro_rules! implement {
    ($name:path { $($methods:tt)* }) => {
        const _: () = {
            #[derive(Debug)]
            struct Own;
            impl $name for Own { $($methods)* }
        };
    };
}

/// These types implement these traits.
macro_rules! implements {
    ($($type:ty),+: $($bounds:tt)*) => {
        const _: () = {
            const fn check<T: $($bounds)*>() {}
            $(check::<$type>();)+
        };
    };
}

/// Two paths name one type.
macro_rules! same {
    ($one:ty, $other:ty) => {
        const _: fn($one) -> $other = |value| value;
    };
}

/// The type of a gRPC message, or of a stream of them, which is written in brackets.
macro_rules! message {
    ($side:ident ($type:ty)) => { $type };
    (sent [$type:ty]) => { tonic::codegen::tokio_stream::Empty<$type> };
    (received [$type:ty]) => { tonic::Streaming<$type> };
    (served [$type:ty]) => { tonic::codegen::BoxStream<$type> };
}

/// A gRPC service has these methods in its client and its server. A server need implement none.
macro_rules! service {
    ($($client:ident)::+, $($server:ident)::+, $service:path;
     $($method:ident $request:tt -> $response:tt)*) => {
        const _: () = {
            type Client = $($client)::+<tonic::transport::Channel>;
            type Reply<T> = Result<tonic::Response<T>, tonic::Status>;
            fn gives<T>(_: impl Future<Output = Reply<T>>) {}
            struct Own;
            impl $service for Own {}
            let _ = |channel| (Client::new(channel), $($server)::+::new(Own));
            $(
                let _ = |client: &mut Client, request: message!(sent $request)| {
                    gives::<message!(received $response)>(client.$method(request));
                };
                let _ = |request: tonic::Request<message!(received $request)>| {
                    gives::<message!(served $response)>(<Own as $service>::$method(&Own, request));
                };
            )*
        };
    };
}
