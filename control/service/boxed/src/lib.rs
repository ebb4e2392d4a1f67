//! An attribute that boxes the future of an async function.
//!
//! The compiler generates the code of an async function in every crate that awaits it, with all async functions that
//! it calls in turn. A boxed future is compiled once, in its own crate, and costs one allocation for each call.
//!
//! `async-trait` does this only for traits. `async-recursion` rejects `self: &Arc<Self>`, and drops unused arguments
//! such as guards before the body runs.

#![forbid(unsafe_code)]

use proc_macro::TokenStream;
use quote::{ToTokens as _, format_ident, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{FnArg, ItemFn, Lifetime, ReturnType, parse_macro_input, parse_quote};

/// Makes an async function return a boxed future that is `Send`. All elided lifetimes become that of the future.
#[proc_macro_attribute]
pub fn boxed(_: TokenStream, item: TokenStream) -> TokenStream {
    let ItemFn { attrs, vis, mut sig, block, .. } = parse_macro_input!(item);
    if sig.asyncness.take().is_none() || !sig.generics.params.is_empty() {
        let message = "`boxed` needs an async function without generic parameters";
        return syn::Error::new_spanned(sig, message).into_compile_error().into();
    }
    ElidedLifetimes.visit_signature_mut(&mut sig);
    let output = match &sig.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => output.to_token_stream(),
    };
    sig.generics = parse_quote!(<'future>);
    if sig.receiver().is_some() {
        sig.generics.make_where_clause().predicates.push(parse_quote!(Self: 'future));
    }
    sig.output = parse_quote!(-> ::std::pin::Pin<Box<dyn Future<Output = #output> + Send + 'future>>);
    // As in an async function, the future owns each argument as a whole, whether or not the body uses it.
    let captures = Vec::from_iter(sig.inputs.iter_mut().enumerate().map(|(index, input)| match input {
        FnArg::Receiver(syn::Receiver { self_token, .. }) => quote!(let _ = &#self_token;),
        FnArg::Typed(argument) => {
            let name = format_ident!("argument_{index}");
            let pattern = std::mem::replace(&mut argument.pat, parse_quote!(#name));
            quote!(let #name = #name; let #pattern = #name;)
        }
    }));
    let statements = block.stmts;
    quote! {
        #(#attrs)*
        #[inline(never)]
        #vis #sig {
            Box::pin(async move {
                #(#captures)*
                // This declares the block's type, so that `return` coerces as in a function.
                if let Some(output) = None::<#output> {
                    return output;
                }
                #(#statements)*
            })
        }
    }
    .into()
}

/// Replaces elided lifetimes with `'future`.
struct ElidedLifetimes;

impl VisitMut for ElidedLifetimes {
    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = parse_quote!('future);
        }
    }

    fn visit_receiver_mut(&mut self, receiver: &mut syn::Receiver) {
        if let syn::ReceiverKind::Reference(_, lifetime, _) = &mut receiver.kind {
            lifetime.get_or_insert_with(|| parse_quote!('future));
        }
        visit_mut::visit_receiver_mut(self, receiver);
    }

    fn visit_type_reference_mut(&mut self, reference: &mut syn::TypeReference) {
        reference.lifetime.get_or_insert_with(|| parse_quote!('future));
        visit_mut::visit_type_reference_mut(self, reference);
    }

    // The lifetimes in `Fn(&T)` and `fn(&T)` belong to each call.
    fn visit_parenthesized_generic_arguments_mut(&mut self, _: &mut syn::ParenthesizedGenericArguments) {}

    fn visit_type_fn_ptr_mut(&mut self, _: &mut syn::TypeFnPtr) {}
}
