// The part of the vendored preact.js that typed modules use.

export interface VNode {
  type: unknown;
  props: unknown;
}

/** What a template may contain. */
export type Child = VNode | string | number | boolean | null | undefined | Child[];

export function html(strings: TemplateStringsArray, ...values: unknown[]): VNode;
export function render(node: Child, parent: Element): void;

export type Setter<T> = (value: T | ((previous: T) => T)) => void;

export function useState<T>(initial: T | (() => T)): [T, Setter<T>];
export function useState<T = undefined>(): [T | undefined, Setter<T | undefined>];
export function useRef<T>(initial: T): { current: T };
export function useRef<T = undefined>(): { current: T | undefined };
export function useEffect(effect: () => void | (() => void), inputs?: readonly unknown[]): void;
export function useLayoutEffect(effect: () => void | (() => void), inputs?: readonly unknown[]): void;
export function useMemo<T>(compute: () => T, inputs: readonly unknown[]): T;
export function useCallback<T>(callback: T, inputs: readonly unknown[]): T;
export function useErrorBoundary(report?: (error: Error) => void): [Error | undefined, () => void];
