// Types of api.js. Answers are JSON of any shape: callers state the one that they expect.

export type Query = Record<string, string | number | boolean | null | undefined>;

/** Why a request failed. Only an answer of the server has a status. */
export type Problem = Error & { status?: number };

/** Has neither field while it is loading, and both if a refresh has failed. */
export interface Loading<T> {
  data?: T;
  problem?: Problem;
}

export interface Options {
  method?: string;
  body?: unknown;
  text?: string;
  signal?: AbortSignal;
  secret?: string;
}

export type Read = <T = any>(path: string, query?: Query) => Promise<T>;

export class Refusal extends Error {
  constructor(status: number, text: string, index?: string | null);
  status: number;
}

export const token: { read(): string; write(secret: string, made?: string): void };
export const BY_LOGIN: string;
export function exchange(oneTime: string): Promise<void>;
export function signOut(): Promise<void>;
export function followSignOuts(): void;

export function base64(data: string | Uint8Array): string;
export function bytesOf(text: string): Uint8Array;
export function at(path: string, query?: Query): string;
export function send(path: string, options?: Options): Promise<Response>;
export function ask<T = any>(path: string, options?: Options): Promise<T>;
export function hasChanged(): void;
export function pause(ms: number): Promise<void>;

export function useLive<T>(
  key: unknown,
  load: (news: Read, read: Read) => Promise<T>,
  rest?: (data: T) => number,
): Loading<T>;
export function useOnce<T>(key: unknown, load: (signal: AbortSignal) => Promise<T>): Loading<T>;
export function useAsked<T = any>(path: string | undefined): Loading<T>;
export function usePolled<T = any>(path: string | undefined, rest?: number): Loading<T>;
export function useSeen(): boolean;
