// Types of look.js.

import type { Child, VNode } from "./preact.js";

export function useKept<T>(name: string, initial: T): [T, (value: T) => void];

export function short(id: string): string;
export function counted(count: number, noun: string): string;
export function bytes(count: number): string;
export function nodeStatus(node: { Drain: boolean; MeshStatus: string; SchedulingEligibility: string }): string;

export function decoded(part?: string): string;
export function go(address: string): void;
export function placed(name: string, namespace: string): string;
export function placeOf(text: string): { name: string; namespace: string };
export function jobPath(id: string, namespace: string): string;

export function JobLink(props: { id: string; namespace: string }): VNode;
export function ServiceLink(props: { name: string; namespace: string }): VNode;
export function AllocationLink(props: { id: string }): VNode;
export function NodeLink(props: { id: string; name?: string }): VNode;

export function Status(props: { of: string }): VNode;
export function Ago(props: { time?: string | number }): VNode | null;
export function Bar(props: { label: string; used: number; of: number }): VNode;
export function Facts(props: { of: [string, Child][] }): VNode;
export function Search(props: { wanted: string; want: (text: string) => void; what?: string }): VNode;
export function Choice(props: { name: string; value: string; choices: string[]; set: (value: string) => void }): VNode;
export function Act(props: {
  children: Child;
  label?: string;
  question?: string;
  isMain?: boolean;
  isDanger?: boolean;
  act: () => Promise<unknown>;
}): VNode;
