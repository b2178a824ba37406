from datetime import timedelta

from django import forms
from django.conf import settings
from django.db import transaction
from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from django.utils import timezone
from django.views.decorators.http import require_POST
from toa_outbox.django import Cancellation, cancel, emit

from .models import Order


class OrderForm(forms.Form):
    total_cents = forms.IntegerField(min_value=1, max_value=100_000_000)


@require_POST
def place(request):
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse({"error": form.errors}, status=400)

    remind_at = timezone.now() + timedelta(seconds=settings.REMINDER_SECONDS)
    with transaction.atomic():
        order = Order.objects.create(**form.cleaned_data)
        emit("placed", order.as_dict(), key=order.id)
        emit("payment-due", order.as_dict(), key=order.id, id=f"reminder-{order.id}", not_before=remind_at)
    return JsonResponse(order.as_dict(), status=201)


@require_POST
def pay(request, order_id):
    with transaction.atomic():
        order = get_object_or_404(Order.objects.select_for_update(), id=order_id)
        if order.status != Order.Status.PLACED:
            return JsonResponse({"error": "order is already paid"}, status=409)
        order.status = Order.Status.PAID
        order.save(update_fields=["status"])
        emit("paid", order.as_dict(), key=order.id)
        reminder = cancel(f"reminder-{order.id}")
    return JsonResponse({**order.as_dict(), "reminder_cancelled": reminder is Cancellation.CANCELLED})
