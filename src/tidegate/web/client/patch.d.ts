// Tidegate client, Apache-2.0. Generated from js/src by `make js`.
/**
 * Makes `html` the content of `element`, by applying its difference from the previous call's.
 * Focus, edited forms and the changes of other scripts stay. Returns the outermost new elements.
 *
 * Like `innerHTML`, it trusts the HTML, and takes a `TrustedHTML` too.
 */
export declare function patch(element: Element, html: string): Element[];
