// Record which controls the Tab key reaches, and whether each one shows that it has the focus.
() => {
  const selector = "a[href], button, input, select, textarea, summary, [role=button], [role=link], [role=tab]";
  const scope = document.querySelector(":modal") ?? document;
  const controls = [...scope.querySelectorAll(selector)].filter(
    (control) => control.checkVisibility({ visibilityProperty: true }) && !control.matches(":disabled, [inert] *"),
  );

  // A label or a container can show the focus in place of the control.
  const rings = (control) =>
    [control, control.parentElement, ...(control.labels ?? [])].map((element) => {
      const style = getComputedStyle(element);
      const isTransparent = /^rgba\(.*, 0\)$/.test(style.outlineColor);
      const hasOutline = style.outlineStyle !== "none" && parseFloat(style.outlineWidth) > 0 && !isTransparent;
      return [hasOutline ? style.outline : "none", style.boxShadow];
    }).flat();
  const unfocused = new Map(controls.map((control) => [control, rings(control)]));
  const hasRing = (control) => rings(control).some((ring, at) => ring !== "none" && ring !== unfocused.get(control)[at]);
  const isOnScreen = (control) => {
    const box = control.getBoundingClientRect();
    return box.right > 0 && box.bottom > 0 && box.left < innerWidth && box.top < innerHeight;
  };

  const remaining = new Set(controls);
  const unmarked = new Set();
  const record = () => {
    const control = document.activeElement;
    if (!remaining.delete(control)) return;
    if (!hasRing(control) || !isOnScreen(control)) unmarked.add(control);
    // The arrow keys move within a group of radio buttons.
    for (const other of control.type === "radio" ? controls : []) {
      if (other.type === "radio" && other.name === control.name) remaining.delete(other);
    }
  };
  addEventListener("keyup", record);

  const describe = (problem, failed) => [...failed].slice(0, 3).map((item) => `${problem}: ${item.outerHTML.slice(0, 160)}`);
  return {
    remaining: () => remaining.size,
    finish: () => {
      removeEventListener("keyup", record);
      return [...describe("Tab does not reach", remaining), ...describe("no visible focus", unmarked)];
    },
  };
}
