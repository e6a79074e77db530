//! The `#[test]` attribute of `sequor_test_support::harness`.

use proc_macro::TokenStream;
use quote::quote;
use syn::{ItemFn, parse::Nothing, parse_macro_input};

/// Registers a function as a test. An `async` function runs on a tokio runtime with two worker threads.
#[proc_macro_attribute]
pub fn test(arguments: TokenStream, item: TokenStream) -> TokenStream {
    parse_macro_input!(arguments as Nothing);
    let function = parse_macro_input!(item as ItemFn);
    let name = &function.sig.ident;
    let call = match function.sig.asyncness {
        Some(_) => quote!(|| sequor_test_support::harness::block_on(Box::pin(#name()))),
        None => quote!(#name),
    };

    TokenStream::from(quote! {
        #function

        sequor_test_support::harness::register! {
            sequor_test_support::harness::TestCase {
                path: concat!(module_path!(), "::", stringify!(#name)),
                function: #call,
            }
        }
    })
}
