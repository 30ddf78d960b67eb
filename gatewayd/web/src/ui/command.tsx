// A command with a button that copies it.
import { useState } from "preact/hooks";

// Falls back to execCommand, because navigator.clipboard is unavailable without TLS.
async function copy(text: string): Promise<boolean> {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    const area = document.createElement("textarea");
    area.value = text;
    area.className = "sr";
    const focused = document.activeElement;
    document.body.append(area);
    area.select();
    const done = document.execCommand("copy");
    area.remove();
    if (focused instanceof HTMLElement) focused.focus();
    return done;
  }
}

export function Command({ text }: { text: string }) {
  const [label, setLabel] = useState("Copy");
  const onClick = async () => {
    setLabel((await copy(text)) ? "Copied" : "Copy failed");
    setTimeout(() => setLabel("Copy"), 1500);
  };
  return (
    <div class="command">
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: a long command must be scrollable with the keyboard. */}
      <code tabIndex={0}>{text}</code>
      <button type="button" onClick={onClick}>
        <span aria-live="polite">{label}</span>
        <span class="sr">: {text}</span>
      </button>
    </div>
  );
}
